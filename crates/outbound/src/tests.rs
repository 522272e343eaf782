use std::time::Instant;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::{ANSWER_BYTES_MAX, HttpClient, HttpError};

/// Answers one request with these bytes; gives its address.
async fn answering(with: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut asked = vec![0; 4096];
        let _read = stream.read(&mut asked).await.unwrap();
        let _closed = stream.write_all(&with).await;
    });
    format!("http://{address}/hook?a=b")
}

fn post(uri: &str) -> hyper::Request<Vec<u8>> {
    hyper::Request::post(uri).body(b"hello".to_vec()).unwrap()
}

#[tokio::test]
async fn what_comes_back_is_given_whatever_its_status() {
    let outbound = HttpClient::new(None, true).unwrap();
    let moved = "HTTP/1.1 302 Found\r\nLocation: http://169.254.169.254/\r\nContent-Length: 2\r\n\r\nno";
    let answer = outbound.send(post(&answering(moved.into()).await)).await.unwrap();
    assert_eq!(
        (answer.status().as_u16(), answer.body().as_slice()),
        (302, b"no".as_slice())
    );
}

#[tokio::test]
async fn nobody_private_is_asked_unless_that_is_set() {
    let outbound = HttpClient::new(None, false).unwrap();
    for address in [
        "https://127.0.0.1/",
        "https://localhost:1/",
        "https://[::1]/",
        "https://169.254.169.254/latest",
    ] {
        let refused = outbound.send(post(address)).await;
        assert!(
            matches!(refused, Err(HttpError::Private(_))),
            "{address}: {refused:?}"
        );
    }
    let refused = outbound.send(post("http://example.com/")).await;
    assert!(matches!(refused, Err(HttpError::Address(_))), "{refused:?}");
}

#[tokio::test]
async fn answers_have_an_end() {
    let outbound = HttpClient::new(None, true).unwrap();
    let mut long = b"HTTP/1.1 200 OK\r\n\r\n".to_vec();
    long.resize(long.len() + ANSWER_BYTES_MAX + 1, b'x');
    let refused = outbound.send(post(&answering(long).await)).await;
    assert!(matches!(refused, Err(HttpError::Large)), "{refused:?}");
    let cut = b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf".to_vec();
    let refused = outbound.send(post(&answering(cut).await)).await;
    assert!(matches!(refused, Err(HttpError::Http(_))), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn whoever_never_answers_is_left() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}/", listener.local_addr().unwrap());
    let outbound = HttpClient::new(None, true).unwrap();
    let begun = Instant::now();
    let refused = outbound.send(post(&address)).await;
    assert!(matches!(refused, Err(HttpError::Slow)), "{refused:?}");
    assert!(begun.elapsed().as_secs() < 5);
}
