//! Tests CDI devices, and the size limit of the writable layer.

use interfaces::runtime::ContainerBackend;
use testkit::Test;
use types::DeviceRequest;

use crate::support::{TestHost, block_on, eventually, shell, with};

pub(crate) const TESTS: &[Test] = &[
    ("cdi_devices_are_added_by_name", || block_on(cdi_devices_are_added_by_name())),
    ("a_layer_has_a_limit", || block_on(a_layer_has_a_limit())),
];

/// Written the way a vendor's tool writes them.
const YAML: &str = r#"---
cdiVersion: "0.5.0"
kind: vendor.test/gpu
devices:
- name: "0"
  containerEdits:
    deviceNodes:
    - path: /dev/card0
      hostPath: /dev/fuse
      permissions: r
- name: all
  containerEdits:
    deviceNodes:
    - path: /dev/cards/0
      hostPath: /dev/fuse
containerEdits:
  env:
  - CARDS=void
  mounts:
  - hostPath: HOST/lib
    containerPath: /opt/vendor
    options: [ro, nosuid, nodev, rbind, rprivate]
  hooks:
  - hookName: createContainer
    path: /bin/sh
    args:
    - sh
    - -c
    - |
      sed 's/.*bundle":"//; s/".*//' > HOST/bundle
      read b < HOST/bundle; ln -s /opt/vendor/driver $b/rootfs/driver
    env: ["PATH=/bin:/usr/bin"]
  additionalGIDs: [44]
"#;

async fn cdi_devices_are_added_by_name() {
    let host = TestHost::new().await;
    let dir = host.dir.path();
    std::fs::create_dir_all(dir.join("lib")).unwrap();
    std::fs::write(dir.join("lib/driver"), "of the driver\n").unwrap();
    std::fs::create_dir_all(dir.join("cdi")).unwrap();
    std::fs::write(dir.join("cdi/vendor.yaml"), YAML.replace("HOST", dir.to_str().unwrap()))
        .unwrap();
    std::fs::write(dir.join("cdi/broken.json"), "{").unwrap();
    assert_eq!(host.runtime.devices().await, ["vendor.test/gpu=0", "vendor.test/gpu=all"]);

    let by_name = |id: &str, script: &str, name: &str| {
        with(shell(id, script), |c| {
            c.spec.host.device_requests = vec![DeviceRequest {
                driver: "cdi".into(),
                device_ids: vec![name.into()],
                ..DeviceRequest::default()
            }];
        })
    };
    let script = "stat -c '%t:%T' /dev/card0; true < /dev/card0 && echo open; echo $CARDS; \
                  cat /driver; id -G; touch /opt/vendor/x || echo protected";
    let (_, output) = host.run(&by_name("one", script, "vendor.test/gpu=0")).await;
    let lines: Vec<&str> = output.lines().filter(|line| !line.starts_with("touch: ")).collect();
    assert_eq!(lines, ["a:e5", "open", "void", "of the driver", "0 44", "protected"]);

    let all = with(shell("all", "ls /dev/cards"), |c| {
        c.spec.host.device_requests = vec![DeviceRequest { count: -1, ..DeviceRequest::default() }];
    });
    assert_eq!(host.run(&all).await.1, "0\n");

    let missing = host.start(&by_name("none", "true", "vendor.test/gpu=7")).await;
    let error = missing.unwrap_err().to_string();
    for words in ["vendor.test/gpu=7: this node has vendor.test/gpu=0", "broken.json"] {
        assert!(error.contains(words), "{error}");
    }
    // A container doesn't start if something that its device needs is missing.
    std::fs::write(dir.join("cdi/vendor.yaml"), YAML.replace("HOST", "/nowhere")).unwrap();
    assert!(host.start(&by_name("half", "true", "vendor.test/gpu=0")).await.is_err());
}

async fn a_layer_has_a_limit() {
    let host = TestHost::new().await;
    let script = "dd if=/dev/zero of=/big bs=1M count=64 2>&1 | grep -o 'No space left.*'; \
                  rm /big; echo small > /file && cat /file";
    let config = with(shell("a", script), |c| {
        c.spec.host.storage_opt.insert("size".into(), "24M".into());
    });
    let (exit, output) = host.run(&config).await;
    assert_eq!((exit.code, output.as_str()), (0, "No space left on device\nsmall\n"));
    // Its files can still be inspected.
    let facts = host.runtime.stat_path("a", "/file").await.unwrap();
    assert_eq!(facts.size, 6);
    host.runtime.remove("a").await.unwrap();
    let ours = host.dir.path().to_str().unwrap().to_owned();
    eventually("no loop device is left", async || {
        let devices = std::fs::read_dir("/sys/block").unwrap().flatten();
        let mut backing = devices.filter_map(|device| {
            std::fs::read_to_string(device.path().join("loop/backing_file")).ok()
        });
        !backing.any(|file| file.contains(&ours))
    })
    .await;
}
