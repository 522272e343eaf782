//! Tests the HTTP client's SSRF protection and limits against local servers.

use std::time::Instant;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::{HttpClient, HttpError, RESPONSE_BYTES_MAX};

/// Starts a server that responds to one request with the given bytes, and returns its URL.
async fn serve_once(response: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = vec![0; 4096];
        let _read = stream.read(&mut request).await.unwrap();
        let _closed = stream.write_all(&response).await;
    });
    format!("http://{address}/hook?a=b")
}

fn post(uri: &str) -> hyper::Request<Vec<u8>> {
    hyper::Request::post(uri).body(b"hello".to_vec()).unwrap()
}

#[tokio::test]
async fn redirect_is_returned_and_not_followed() {
    let client = HttpClient::new(None, true).unwrap();
    let redirect = "HTTP/1.1 302 Found\r\nLocation: http://169.254.169.254/\r\nContent-Length: 2\r\n\r\nno";
    let response = client
        .send(post(&serve_once(redirect.into()).await))
        .await
        .unwrap();
    assert_eq!(
        (response.status().as_u16(), response.body().as_slice()),
        (302, b"no".as_slice())
    );
}

#[tokio::test]
async fn private_addresses_and_plain_http_are_blocked_by_default() {
    let client = HttpClient::new(None, false).unwrap();
    for address in [
        "https://127.0.0.1/",
        "https://localhost:1/",
        "https://[::1]/",
        "https://169.254.169.254/latest",
    ] {
        let result = client.send(post(address)).await;
        assert!(
            matches!(result, Err(HttpError::PrivateAddress(_))),
            "{address}: {result:?}"
        );
    }
    let result = client.send(post("http://example.com/")).await;
    assert!(matches!(result, Err(HttpError::InvalidUrl(_))), "{result:?}");
}

#[tokio::test]
async fn oversized_and_truncated_responses_fail() {
    let client = HttpClient::new(None, true).unwrap();
    let mut long = b"HTTP/1.1 200 OK\r\n\r\n".to_vec();
    long.resize(long.len() + RESPONSE_BYTES_MAX + 1, b'x');
    let result = client.send(post(&serve_once(long).await)).await;
    assert!(matches!(result, Err(HttpError::ResponseTooLarge)), "{result:?}");
    let truncated = b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf".to_vec();
    let result = client.send(post(&serve_once(truncated).await)).await;
    assert!(matches!(result, Err(HttpError::Http(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_server_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}/", listener.local_addr().unwrap());
    let client = HttpClient::new(None, true).unwrap();
    let start = Instant::now();
    let result = client.send(post(&address)).await;
    assert!(matches!(result, Err(HttpError::Timeout)), "{result:?}");
    assert!(start.elapsed().as_secs() < 5);
}
