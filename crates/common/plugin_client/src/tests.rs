//! Tests lookups and calls against small servers on Unix sockets.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use types::{PluginKind, PluginRef};

use crate::{PluginError, PluginRegistry};

/// Serves a volume plugin whose methods are named after the way in which they misbehave.
fn serve(socket: &Path) -> tokio::task::JoinHandle<()> {
    std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    tokio::spawn(async move {
        let mut hanging = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = vec![0; 4096];
            let count = stream.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..count]);
            let (status, body) = match request.split(' ').nth(1).unwrap_or_default() {
                "/Plugin.Activate" => (200, r#"{"implements": ["VolumeDriver", "authz"]}"#.into()),
                "/Fails" => (200, r#"{"Err": "disk\u001b[2J full"}"#.into()),
                "/Huge" => (200, format!(r#"{{"a": "{}"}}"#, "x".repeat(5 << 20))),
                "/Garbled" => (200, "<html>".into()),
                "/Hangs" => {
                    hanging.push(stream);
                    continue;
                }
                "/Closes" | "" => continue,
                _ => (404, "page not found".to_owned()),
            };
            let head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n", body.len());
            let _ = stream.write_all((head + &body).as_bytes()).await;
        }
    })
}

#[tokio::test]
async fn every_failure_names_the_plugin_and_says_whether_it_is_in_doubt() {
    let dir = tempfile::tempdir().unwrap();
    serve(&dir.path().join("mock/mock.sock"));
    let registry = PluginRegistry::new(vec![dir.path().into()]);
    let plugin = registry.find("mock:latest", PluginKind::Volume).await.unwrap();
    for (method, words, is_in_doubt) in [
        ("Fails", "plugin mock rejected Fails: disk [2J full", false),
        ("Other", "plugin mock rejected Other: 404 Not Found: page not found", false),
        ("Huge", "plugin mock sent an invalid response to Huge: the response is larger", true),
        ("Garbled", "plugin mock sent an invalid response to Garbled", true),
        ("Closes", "plugin mock did not respond to Closes", true),
        ("Hangs", "plugin mock did not respond to Hangs: timed out", true),
    ] {
        let limit = Duration::from_millis(if method == "Hangs" { 50 } else { 30_000 });
        let error = plugin.call_within::<Value>(method, &json!({}), limit).await.unwrap_err();
        assert!(error.to_string().starts_with(words), "{error}");
        assert_eq!(error.is_in_doubt(), is_in_doubt, "{error}");
    }
    let wrong = registry.find("mock", PluginKind::Log).await.unwrap_err();
    assert_eq!(wrong.to_string(), "plugin mock is not a log plugin");
    for name in ["other", "mock/mock", "../mock"] {
        let missing = registry.find(name, PluginKind::Volume).await.unwrap_err();
        assert_eq!(missing, PluginError::NotFound { plugin: name.into() });
    }
}

#[tokio::test]
async fn plugins_are_noticed_when_they_appear_and_when_they_stop() {
    let dir = tempfile::tempdir().unwrap();
    let plugins = dir.path().join("not/there/yet");
    let registry = PluginRegistry::new(vec![plugins.clone()]);
    let mut changes = registry.subscribe();
    let mut wait_for = async |wanted: &[PluginRef]| {
        while registry.available() != wanted {
            tokio::time::timeout(Duration::from_secs(30), changes.changed())
                .await
                .unwrap()
                .unwrap();
        }
    };
    tokio::spawn(registry.clone().watch());
    tokio::task::yield_now().await;
    let socket = dir.path().join("elsewhere.sock");
    let server = serve(&socket);
    std::fs::create_dir_all(&plugins).unwrap();
    std::fs::write(plugins.join("far.spec"), format!("unix://{}\n", socket.display())).unwrap();
    wait_for(&[PluginRef { kind: PluginKind::Volume, name: "far".into() }]).await;
    server.abort();
    wait_for(&[]).await;
}
