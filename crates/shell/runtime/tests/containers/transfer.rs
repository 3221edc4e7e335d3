//! Images from one runtime to another.

use std::fs;

use ports::runtime::{Runtime, RuntimeError};
use tar::EntryType::Regular;

use crate::support::{Host, append, base_layer, block_on, config_json, image_archive, shell, with};

pub(crate) const TESTS: &[crate::Test] = &[
    ("only_missing_layers_travel", || block_on(only_missing_layers_travel())),
    ("another_layer_than_offered_is_refused", || block_on(another_layer_than_offered_is_refused())),
];

/// An image whose top layer removes a file of the one below, and names no directory.
pub(crate) async fn load_app(host: &Host, name: &str) -> String {
    let layer = |files: [(&str, &str); 2]| {
        let mut layer = tar::Builder::new(Vec::new());
        for (path, text) in files {
            append(&mut layer, Regular, path, 0o644, text.as_bytes());
        }
        layer.into_inner().unwrap()
    };
    let (lower, upper) =
        (layer([("app/b", "b"), ("app/a", "a")]), layer([("app/c", "c"), ("app/.wh.a", "")]));
    let archive = image_archive(&[&base_layer(), &lower, &upper], &[name], config_json());
    host.load(archive).await.unwrap().remove(0).id
}

pub(crate) async fn check_app(host: &Host, name: &str) {
    let config = with(shell("app", "cat /app/*; echo"), |config| config.spec.image = name.into());
    assert_eq!(host.run(&config).await.1, "bc\n");
}

/// Makes the layers like those that earlier releases unpacked.
pub(crate) fn remove_outlines(host: &Host) {
    let layers = fs::read_dir(host.data_dir().join("layers")).unwrap().flatten();
    assert!(
        layers.filter(|layer| fs::remove_file(layer.path().join("outline")).is_ok()).count() > 1
    );
}

async fn only_missing_layers_travel() {
    for has_outlines in [true, false] {
        let (from, to) = (Host::new().await, Host::new().await);
        let id = load_app(&from, "my/app:1").await;
        if !has_outlines {
            remove_outlines(&from);
        }
        let pinned = format!("my/app@{id}");
        from.runtime.add_image_digest(&id, &pinned).await.unwrap();
        let offer = from.runtime.offer_image("my/app:1").await.unwrap();
        assert_eq!(offer.config_json.contains(&offer.layers[2].digest), has_outlines);
        let mut asked = Vec::new();
        let fetch = |at| {
            asked.push(at);
            let layer = from.runtime.send_layer(&id, at);
            async { Ok(layer.await.unwrap()) }
        };
        let taken = to.runtime.take_image(offer.clone(), fetch).await.unwrap();
        assert_eq!(asked, [1, 2]);
        assert_eq!(Some(taken), from.runtime.find_image(&id).await.unwrap());
        assert_eq!(to.runtime.offer_image(&id).await.unwrap().layers[1..], offer.layers[1..]);
        check_app(&to, &pinned).await;
    }
}

async fn another_layer_than_offered_is_refused() {
    let (from, to) = (Host::new().await, Host::new().await);
    let id = load_app(&from, "my/app:1").await;
    let offer = from.runtime.offer_image(&id).await.unwrap();
    let mut changed = offer.clone();
    changed.config_json.push(' ');
    for (offer, culprit) in [(offer.clone(), &offer.layers[1].digest), (changed, &id)] {
        let fetch = |_| async { Ok(from.runtime.send_layer(&id, 2).await.unwrap()) };
        let error: RuntimeError = to.runtime.take_image(offer, fetch).await.unwrap_err();
        assert!(error.to_string().contains(&format!("{culprit} has content")), "{error}");
    }
    assert_eq!(to.runtime.find_image(&id).await.unwrap(), None);
}
