//! Tests sending images from one image store to another.

use std::fs;

use futures::StreamExt;
use interfaces::runtime::ContainerBackend;
use runtime::ImageOffer;
use tar::EntryType::Regular;

use crate::support::{
    TestHost, append, base_layer, block_on, config_json, digest, image_archive, shell, with,
};

pub(crate) const TESTS: &[crate::Test] = &[
    ("only_missing_layers_are_sent", || block_on(only_missing_layers_are_sent())),
    ("a_layer_that_differs_from_the_offer_is_refused", || {
        block_on(a_layer_that_differs_from_the_offer_is_refused())
    }),
    ("a_node_that_cannot_reproduce_a_layer_is_no_source", || {
        block_on(a_node_that_cannot_reproduce_a_layer_is_no_source())
    }),
    ("a_digest_needs_its_manifest", || block_on(a_digest_needs_its_manifest())),
];

/// An image whose top layer removes a file of the one below, and names no directory.
pub(crate) async fn load_app(host: &TestHost, name: &str) -> String {
    let layer = |files: [(&str, &str); 2]| {
        let mut layer = tar::Builder::new(Vec::new());
        for (path, text) in files {
            append(&mut layer, Regular, path, 0o644, text.as_bytes());
        }
        layer.into_inner().unwrap()
    };
    let lower = layer([("app/b", "b"), ("app/a", "a")]);
    let upper = layer([("app/c", "c"), ("app/.wh.a", "")]);
    let archive = image_archive(&[&base_layer(), &lower, &upper], &[name], config_json());
    host.load(archive).await.unwrap().remove(0).id
}

pub(crate) async fn check_app(host: &TestHost, name: &str) {
    let config = with(shell("app", "cat /app/*; echo"), |config| config.spec.image = name.into());
    assert_eq!(host.run(&config).await.1, "bc\n");
}

/// Makes the layers like those that earlier releases unpacked.
pub(crate) fn remove_outlines(host: &TestHost) {
    let layers = fs::read_dir(host.data_dir().join("layers")).unwrap().flatten();
    assert!(
        layers.filter(|layer| fs::remove_file(layer.path().join("outline")).is_ok()).count() > 1
    );
}

async fn only_missing_layers_are_sent() {
    let from = TestHost::new().await;
    let to = TestHost::new().await;
    let id = load_app(&from, "my/app:1").await;
    let pinned = format!("my/app@{id}");
    from.runtime.images().add_image_digest(&id, &pinned).await.unwrap();
    let offer = from.runtime.images().offer_image("my/app:1").await.unwrap();
    assert!(offer.config_json.contains(&offer.layers[2].digest));
    let mut requested = Vec::new();
    let fetch = |at| {
        requested.push(at);
        let layer = from.runtime.images().send_layer(&id, at);
        async { Ok(layer.await.unwrap()) }
    };
    let taken = to.runtime.images().receive_image(offer.clone(), fetch).await.unwrap();
    assert_eq!(requested, [1, 2]);
    assert_eq!(Some(taken), from.runtime.find_image(&id).await.unwrap());
    assert_eq!(to.runtime.images().offer_image(&id).await.unwrap().layers[1..], offer.layers[1..]);
    check_app(&to, &pinned).await;
}

async fn a_layer_that_differs_from_the_offer_is_refused() {
    let from = TestHost::new().await;
    let to = TestHost::new().await;
    let id = load_app(&from, "my/app:1").await;
    let offer = from.runtime.images().offer_image(&id).await.unwrap();
    let mut other_config = offer.clone();
    other_config.config_json.push(' ');
    // The offer matches the data that is sent, but the image configuration doesn't.
    let mut other_layer = offer.clone();
    other_layer.layers[1] = offer.layers[2].clone();
    let wanted = &offer.layers[1].digest;
    for (offer, message) in [
        (offer.clone(), format!("the image expects {wanted}")),
        (other_config, format!("digest mismatch: expected {id}")),
        (other_layer, format!("cannot reproduce layer {wanted}")),
    ] {
        let fetch = |_| async { Ok(from.runtime.images().send_layer(&id, 2).await.unwrap()) };
        let error = to.runtime.images().receive_image(offer, fetch).await.unwrap_err();
        assert!(error.to_string().contains(&message), "{error}");
    }
    assert_eq!(to.runtime.find_image(&id).await.unwrap(), None);
    assert_eq!(to.runtime.images().missing_layers(&offer).unwrap(), [1, 2]);
}

async fn a_node_that_cannot_reproduce_a_layer_is_no_source() {
    let from = TestHost::new().await;
    let to = TestHost::new().await;
    let id = load_app(&from, "my/app:1").await;
    remove_outlines(&from);
    let offer = from.runtime.images().offer_image(&id).await.unwrap();
    let fetch = |_| async { panic!("the layer is known to differ, so it is not fetched") };
    let error = to.runtime.images().receive_image(offer, fetch).await.unwrap_err();
    assert!(error.to_string().contains("cannot reproduce layer"), "{error}");
    assert!(matches!(error, runtime::ImageError::Unreproducible { .. }));
    let sent: Vec<_> = from.runtime.images().send_layer(&id, 2).await.unwrap().collect().await;
    assert!(matches!(sent[..], [Err(_)]), "{sent:?}");
}

async fn a_digest_needs_its_manifest() {
    let from = TestHost::new().await;
    let to = TestHost::new().await;
    let id = load_app(&from, "my/app:1").await;
    let offer = from.runtime.images().offer_image(&id).await.unwrap();
    let manifest =
        format!(r#"{{"config":{{"mediaType":"","digest":"{id}","size":1}},"layers":[]}}"#);
    let digest = digest(manifest.as_bytes());
    let pinned = format!("docker.io/my/app@{digest}");
    let claimed = ImageOffer { digests: vec![pinned.clone()], ..offer };
    let disguised =
        ImageOffer { id: digest, config_json: manifest.clone(), layers: vec![], ..claimed.clone() };
    let fetch = |at| {
        let layer = from.runtime.images().send_layer(&id, at);
        async { Ok(layer.await.unwrap()) }
    };
    for (offer, message) in
        [(claimed.clone(), "no manifest proves"), (disguised, "is not an image configuration")]
    {
        let error = to.runtime.images().receive_image(offer, fetch).await.unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
    assert_eq!(to.runtime.find_image(&pinned).await.unwrap(), None);

    let manifests = serde_json::from_value(serde_json::json!([[manifest]])).unwrap();
    to.runtime.images().receive_image(ImageOffer { manifests, ..claimed }, fetch).await.unwrap();
    assert!(
        to.runtime.images().offer_image(&pinned).await.unwrap().proves(&pinned),
        "it is passed on"
    );
}
