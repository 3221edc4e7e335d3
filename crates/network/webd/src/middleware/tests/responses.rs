//! Tests the middlewares and options that change headers and responses.

use std::future::poll_fn;
use std::io::Read as _;

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::{PATIENCE, Site, listen};
use crate::body::ResponseBody;
use crate::middleware::compressed_body::{CompressedBody, Encoding};

#[tokio::test]
async fn headers_are_set_in_both_directions_and_on_the_maintenance_page() {
    let site = Site::start().await;
    let headers = json!({"Headers": {
        "request": [["x-a", "1"]], "response": [["x-b", "2"], ["strict-transport-security", "3"]],
    }});
    site.set(json!([headers]));
    site.expect("GET /|X_A: forged", 200, &["x-a=1", "x-b: 2", "!forged", "!strict"]).await;

    site.set(json!([headers, {"Maintenance": "Back soon"}]));
    site.expect("GET /", 503, &["x-b: 2", "text/html", "no-store", "Back soon"]).await;
}

#[tokio::test]
async fn options_choose_the_host_and_the_cookie_attributes() {
    let site = Site::start().await;
    site.set_routes(vec![site.route(json!({"options": {
        "hides_host": true, "sticky_cookie": "s", "sticky_attributes": {"max_age": -1},
    }}))]);
    site.expect("GET /", 200, &["\nhost=127.0.0.1:", "s=one; Path=/; Max-Age=0\r"]).await;
}

#[tokio::test]
async fn cors_allows_only_listed_origins() {
    let site = Site::start().await;
    site.set(json!([{"Cors": {"origins": ["b"], "methods": ["GET", "PUT"], "adds_vary": true}}]));

    let preflight = "OPTIONS /|Origin: b|Access-Control-Request-Method: PUT";
    site.expect(preflight, 200, &["origin: b", "GET,PUT", "max-age: 0", "!vary", "!</>"]).await;
    site.expect("GET /|Origin: c", 200, &["vary: Origin", "!allow-origin"]).await;
}

#[tokio::test]
async fn compression_follows_the_client_and_the_options() {
    let site = Site::start().await;
    for (options, offer, text) in [
        (json!({}), "gzip, zstd", "encoding: zstd"),
        (json!({}), "gzip, zstd;q=0.5", "encoding: gzip"),
        (json!({}), "gzip;q=0", "!vary"),
        (json!({"encodings": ["br", "gzip", "zstd"]}), "zstd, br, gzip", "encoding: gzip"),
        (json!({"bytes_min": 1_024}), "gzip", "!content-encoding"),
        (json!({"excluded_types": ["text/*"]}), "gzip", "!content-encoding"),
    ] {
        site.set(json!([{"Compress": options}]));
        site.expect(&format!("GET /|Accept-Encoding: {offer}"), 200, &[text]).await;
    }
}

#[tokio::test]
async fn compression_passes_on_the_start_of_an_unfinished_response() {
    let (task, task_port) = listen().await;
    let site = Site { task_port, ..Site::start().await };
    site.set(json!([{"Compress": {}}]));
    let exchange = async {
        let mut client = site.send("GET /|Accept-Encoding: zstd").await;
        let mut stream = task.accept().await.unwrap().0;
        stream.read_u8().await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\nstart").await.unwrap();

        // zstd stores such a short text as it is.
        let mut received = Vec::new();
        while !received.ends_with(b"start") {
            received.push(client.read_u8().await.unwrap());
        }
        assert!(String::from_utf8_lossy(&received).contains("encoding: zstd"));
    };
    timeout(PATIENCE, exchange).await.unwrap();
}

#[tokio::test]
async fn a_large_body_is_compressed_completely_while_other_tasks_run() {
    let text = "some text ".repeat(20_000);
    for encoding in [Encoding::Gzip, Encoding::Zstd] {
        let other = tokio::spawn(async {});
        let mut plain = ResponseBody::own(text.clone());
        let mut body = CompressedBody::take_over(&mut plain, encoding).unwrap();
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|cx| body.poll_next(cx)).await {
            bytes.extend_from_slice(frame.unwrap().data_ref().unwrap());
        }
        assert!(other.is_finished());

        let mut decoded = String::new();
        let read = match encoding {
            Encoding::Gzip => flate2::read::GzDecoder::new(&bytes[..]).read_to_string(&mut decoded),
            Encoding::Zstd => zstd::Decoder::new(&bytes[..]).unwrap().read_to_string(&mut decoded),
        };
        assert!(read.is_ok() && decoded == text);
    }
}
