//! Tests the HTTP client's SSRF protection and limits against local servers.

use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::{HttpClient, HttpError, HttpProxy, RESPONSE_BYTES_MAX};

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

fn proxy(url: &str) -> Option<HttpProxy> {
    HttpProxy::try_from(url.to_owned()).ok()
}

async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(stream.read_u8().await.unwrap().into());
    }
    text
}

#[tokio::test]
async fn proxy_tunnels_https_and_alone_receives_its_credentials() {
    let server = rcgen::generate_simple_self_signed(["hooks.example".to_owned()]).unwrap();
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&ca, server.cert.pem()).unwrap();
    let key = server.signing_key.serialize_der().try_into().unwrap();
    let tls = rustls::ServerConfig::builder().with_no_client_auth();
    let tls = tls
        .with_single_cert(vec![server.cert.der().clone()], key)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://ada:p%40ss@{}", listener.local_addr().unwrap());
    let requests = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let outer = read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let mut stream = tokio_rustls::TlsAcceptor::from(Arc::new(tls))
            .accept(stream)
            .await
            .unwrap();
        let inner = read_until(&mut stream, "hello").await;
        stream
            .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
            .await
            .unwrap();
        stream.shutdown().await.unwrap();
        (outer, inner)
    });
    let client = HttpClient::new(Some(ca.path()), false)
        .unwrap()
        .with_proxy(proxy(&url));
    let response = client.send(post("https://hooks.example/a")).await.unwrap();
    assert_eq!(response.status(), 204);
    let (outer, inner) = requests.await.unwrap();
    assert!(outer.starts_with("CONNECT hooks.example:443 "), "{outer}");
    assert!(
        outer.contains("proxy-authorization: Basic YWRhOnBAc3M="),
        "{outer}"
    );
    assert!(
        inner.starts_with("POST /a ") && !inner.contains("Basic"),
        "{inner}"
    );
}

#[tokio::test]
async fn proxy_refusals_and_private_targets_are_errors() {
    let url = serve_once("HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n".into()).await;
    let client = HttpClient::new(None, false)
        .unwrap()
        .with_proxy(proxy(url.trim_end_matches("hook?a=b")));
    for target in [
        "https://169.254.169.254/",
        "https://[::1]/",
        "https://LocalHost./",
    ] {
        let result = client.send(post(target)).await;
        assert!(matches!(result, Err(HttpError::PrivateAddress(_))), "{result:?}");
    }
    let error = client.send(post("https://hooks.example/")).await.unwrap_err();
    assert!(error.to_string().contains("returned HTTP 407"), "{error}");
}

#[test]
fn malformed_proxy_urls_are_rejected() {
    for url in [
        "",
        "proxy:3128",
        "http://proxy",
        "http://:1",
        "socks5://proxy:1",
        "http://proxy:1/a",
    ] {
        assert_eq!(proxy(url), None, "{url}");
    }
}
