//! The `Debug` output of messages.

use wire::v1;

#[test]
fn credentials_are_not_printed() {
    let request = v1::PullImageRequest {
        reference: "app:1".into(),
        username: "hush".into(),
        password: "hush".into(),
        identity_token: "hush".into(),
        registry_token: "hush".into(),
    };
    let shown = format!("{request:?}");
    assert!(shown.contains("app:1") && !shown.contains("hush"), "{shown}");
}
