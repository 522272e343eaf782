//! Tests the HTTP client's SSRF protection and limits against local servers.

use std::sync::Arc;
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::{HttpClient, HttpError, HttpProxy, RESPONSE_BYTES_MAX, describe_error, probe, trusted_client};

/// A URL at which nothing listens.
const CLOSED_PORT: &str = "http://127.0.0.1:1";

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
    let client = HttpClient::new(None, true, None).unwrap();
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
    let client = HttpClient::new(None, false, None).unwrap();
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
    let client = HttpClient::new(None, true, None).unwrap();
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
    let client = HttpClient::new(None, true, None).unwrap();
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
    let tls = rustls::ServerConfig::builder_with_provider(crate::crypto_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let tls = tls
        .with_single_cert(vec![server.cert.der().clone()], key)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // The name of the proxy may resolve to a private address.
    let url = format!(
        "http://ada:p%40ss@LocalHost:{}",
        listener.local_addr().unwrap().port()
    );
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
    let client = HttpClient::new(Some(ca.path()), false, proxy(&url).as_ref()).unwrap();
    let response = client.send(post("https://hooks.example/a")).await.unwrap();
    assert_eq!(response.status(), 204);
    let (outer, inner) = requests.await.unwrap();
    assert!(outer.starts_with("CONNECT hooks.example:443 "), "{outer}");
    assert!(
        outer.contains("Proxy-Authorization: Basic YWRhOnBAc3M="),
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
    let client = HttpClient::new(None, false, proxy(url.trim_end_matches("hook?a=b")).as_ref()).unwrap();
    for target in [
        "https://169.254.169.254/",
        "https://[::1]/",
        "https://LocalHost./",
    ] {
        let result = client.send(post(target)).await;
        assert!(matches!(result, Err(HttpError::PrivateAddress(_))), "{result:?}");
    }
    let error = client.send(post("https://hooks.example/")).await.unwrap_err();
    assert!(matches!(error, HttpError::Proxy(..)), "{error:?}");
    assert!(
        error.to_string().contains("proxy authorization required"),
        "{error}"
    );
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

#[tokio::test]
async fn every_spelling_of_a_private_address_is_blocked() {
    for proxy in [None, proxy(CLOSED_PORT)] {
        let client = HttpClient::new(None, false, proxy.as_ref()).unwrap();
        for host in [
            "2130706433",
            "0x7f000001",
            "0X7F.1",
            "017700000001",
            "0177.0.0.1",
            "127.1",
            "127.0.0.1.",
            "0",
            "[::]",
            "[0:0:0:0:0:0:0:1]",
            "[::ffff:127.0.0.1]",
            "[::ffff:7f00:1]",
            "[::127.0.0.1]",
            "[64:ff9b::7f00:1]",
            "[2002:7f00:1::]",
            "hooks.example@127.0.0.1",
            "hooks.localhost",
        ] {
            let result = client.check(post(&format!("https://{host}:1/")));
            assert!(
                matches!(result, Err(HttpError::PrivateAddress(_))),
                "{host}: {result:?}"
            );
        }
        for host in ["1.1.1.1", "0x01010101", "[2606:4700::1111]", "hooks.example"] {
            assert!(client.check(post(&format!("https://{host}/"))).is_ok(), "{host}");
        }
    }
}

#[tokio::test]
async fn resolver_blocks_a_name_with_only_private_addresses() {
    let client = HttpClient::new(None, false, None).unwrap();
    // Unlike `send`, `execute` does not reject this name before it is resolved.
    let result = client
        .execute(post("https://localhost:1/").try_into().unwrap())
        .await;
    assert!(
        matches!(&result, Err(HttpError::PrivateAddress(host)) if host == "localhost"),
        "{result:?}"
    );
}

/// Repeats other tests in a child process, because a test cannot safely change its environment.
#[test]
fn proxy_variables_in_the_environment_are_ignored() {
    let tests = [
        "tests::redirect_is_returned_and_not_followed",
        "tests::resolver_blocks_a_name_with_only_private_addresses",
        "tests::proxy_tunnels_https_and_alone_receives_its_credentials",
        "tests::trusted_client_follows_no_redirects",
        "tests::probe_reads_the_start_of_a_long_body",
    ];
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .arg("--exact")
        .args(tests)
        .envs(["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"].map(|name| (name, CLOSED_PORT)))
        .env("NO_PROXY", "hooks.example")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        report.contains(&format!("ok. {} passed", tests.len())),
        "{report}"
    );
}

#[tokio::test]
async fn proxy_receives_plain_http_with_the_whole_url() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://ada:p%40ss@{}", listener.local_addr().unwrap());
    let request = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let request = read_until(&mut stream, "hello").await;
        stream
            .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
            .await
            .unwrap();
        request
    });
    let client = HttpClient::new(None, true, proxy(&url).as_ref()).unwrap();
    client
        .send(post("http://bob:secret@hooks.example/a"))
        .await
        .unwrap();
    let request = request.await.unwrap();
    assert!(request.starts_with("POST http://hooks.example/a "), "{request}");
    assert!(
        request.contains("proxy-authorization: Basic YWRhOnBAc3M="),
        "{request}"
    );
}

#[tokio::test]
async fn errors_contain_no_secret_part_of_a_url() {
    let malformed = serve_once("not HTTP".into()).await;
    let truncated = serve_once("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n".into()).await;
    for (base, allow_private_addresses, proxy) in [
        ("http://ada:secret@127.0.0.1:1", true, None),
        ("http://ada:secret@127.0.0.1:1", false, None),
        ("https://127.0.0.1:1", false, None),
        ("https://1.2.3.4.5", false, None),
        (
            "https://hooks.example",
            false,
            proxy("http://ada:secret@127.0.0.1:1"),
        ),
        (malformed.as_str(), true, None),
        (truncated.as_str(), true, None),
    ] {
        let client = HttpClient::new(None, allow_private_addresses, proxy.as_ref()).unwrap();
        let error = client
            .send(post(&format!("{base}/secret?key=secret")))
            .await
            .unwrap_err();
        let text = format!("{error} {error:?} {client:?} {proxy:?}");
        assert!(!text.contains("secret"), "{text}");
    }
    let url = reqwest::Url::parse(&format!("{CLOSED_PORT}/?key=secret")).unwrap();
    let client = trusted_client(&url, None).unwrap();
    let text = describe_error(client.get(url).send().await.unwrap_err());
    assert!(text.contains("refused") && !text.contains("secret"), "{text}");
}

#[tokio::test]
async fn response_of_the_largest_size_is_accepted() {
    let url = serve_once(format!("HTTP/1.1 200 OK\r\n\r\n{}", "x".repeat(RESPONSE_BYTES_MAX)).into()).await;
    let client = HttpClient::new(None, true, None).unwrap();
    assert_eq!(
        client.send(post(&url)).await.unwrap().body().len(),
        RESPONSE_BYTES_MAX
    );
}

#[tokio::test]
async fn stalled_body_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let request = post(&format!("http://{}/", listener.local_addr().unwrap()));
    let client = HttpClient::new(None, true, None).unwrap();
    let stall = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_until(&mut stream, "hello").await;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\nhalf").await.unwrap();
        tokio::time::pause();
        stream
    };
    let (result, _open) = tokio::join!(client.send(request), stall);
    assert!(matches!(result, Err(HttpError::Timeout)), "{result:?}");
}

#[tokio::test]
async fn trusted_client_follows_no_redirects() {
    let url = serve_once(format!("HTTP/1.1 302 Found\r\nLocation: {CLOSED_PORT}\r\n\r\n").into()).await;
    let client = trusted_client(&url.parse().unwrap(), None).unwrap();
    assert_eq!(client.get(url).send().await.unwrap().status(), 302);
}

#[tokio::test]
async fn probe_reads_the_start_of_a_long_body() {
    let url = serve_once(format!("HTTP/1.1 503 No\r\n\r\n{}", "x".repeat(100_000)).into()).await;
    let address = url.split('/').nth(2).unwrap().parse().unwrap();
    let response = probe(address, "/readyz").await.unwrap();
    assert_eq!(
        (response.status().as_u16(), response.body().len()),
        (503, 64 << 10)
    );
}

#[tokio::test]
async fn url_that_the_parsers_read_differently_is_rejected() {
    let client = HttpClient::new(None, false, None).unwrap();
    let result = client.check(post("https:hooks.example"));
    assert!(matches!(result, Err(HttpError::InvalidUrl(_))), "{result:?}");
}

#[tokio::test]
async fn request_is_not_sent_again_when_a_reused_connection_closes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    // The server drops the second request and answers all others, so a retry would succeed.
    tokio::spawn(async move {
        let mut requests = 0;
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.read_u8().await.is_ok() {
                read_until(&mut stream, "hello").await;
                requests += 1;
                if requests == 2 {
                    break;
                }
                stream
                    .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                    .await
                    .unwrap();
            }
        }
    });
    let client = trusted_client(&url.parse().unwrap(), None).unwrap();
    let send = || client.post(&url).body("hello").send();
    assert_eq!(send().await.unwrap().status(), 204);
    assert!(send().await.is_err());
}

#[test]
fn clients_offer_x25519_first() {
    let first = crate::crypto_provider().kx_groups[0].name();
    assert_eq!(first, rustls::NamedGroup::X25519);
}
