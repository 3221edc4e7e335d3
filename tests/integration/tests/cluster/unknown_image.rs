//! Checks that when an image cannot be pulled, the error names the node, the image and the fix.

use integration::{LONG, booted, eventually, joined};

#[test]
fn the_task_and_the_service_name_node_and_image() {
    let lab = joined(1, 0).unwrap();
    let manager = lab.host(1);
    let image = "127.0.0.1:1/no/such:1";
    let args = ["service", "create", "-d", "--name", "none", "--restart-delay", "1s", image];
    manager.shoal(&args).unwrap().ok().unwrap();
    let names_both = |text: &str| text.contains("node h1") && text.contains(image);
    let task = eventually("a rejected task", LONG, || {
        Ok(manager.tasks("none")?.into_iter().find(|task| task.state == "Rejected"))
    })
    .unwrap();
    assert!(names_both(&task.error), "{task:?}");
    eventually("the reason on the service", LONG, || {
        let service = manager.shoal(&["service", "inspect", "none"])?.json()?;
        let reasons = service[0]["Reasons"].to_string();
        anyhow::ensure!(names_both(&reasons), "{reasons}");
        Ok(true)
    })
    .unwrap();
}

#[test]
fn a_host_without_ca_certificates_is_told_which_package_is_missing() {
    let lab = booted(1).unwrap();
    let host = lab.host(1);
    host.stop().unwrap();
    host.set_wrapper_command(&["env", "SSL_CERT_FILE=/dev/null", "SSL_CERT_DIR=/dev/null"]);
    host.start().unwrap();
    // The address isn't loopback, so TLS is required. Nothing listens there.
    let image = format!("{}:5000/a/b:1", host.address());
    let rejected = host.shoal(&["image", "pull", &image]).unwrap().failure().unwrap();
    assert!(rejected.contains("ca-certificates package"), "{rejected}");
}
