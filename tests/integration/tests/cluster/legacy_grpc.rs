//! Tests the gRPC services on the daemon's socket, which clients of the first release use. It makes
//! one call of each kind, on the leader and on another manager.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use hyper_util::rt::TokioIo;
use integration::{IMAGE, joined};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use wire::v1;
use wire::v1::control_client::ControlClient;
use wire::v1::local_client::LocalClient;

pub(crate) async fn dial(socket: PathBuf) -> Channel {
    let connector = tower::service_fn(move |_: http::Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://socket").connect_with_connector(connector).await.unwrap()
}

fn named(name: &str) -> v1::ObjectRef {
    v1::ObjectRef { r#ref: name.to_owned() }
}

/// Until the service has as many running tasks as wanted.
async fn running(control: &mut ControlClient<Channel>, name: &str, count: u64) -> v1::Service {
    let started = Instant::now();
    loop {
        let view = control.get_service(named(name)).await.unwrap().into_inner();
        if view.running == count {
            return view.service.unwrap();
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{name}: {} run", view.running);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn drive(channel: Channel, name: &str) {
    let mut local = LocalClient::new(channel.clone());
    assert_eq!(local.version(v1::VersionRequest {}).await.unwrap().into_inner().protocol, 1);
    let info = local.info(v1::InfoRequest {}).await.unwrap().into_inner();
    assert!(info.manager && info.nodes == 2, "{info:?}");
    let images = local.list_images(v1::ListImagesRequest::default()).await.unwrap().into_inner();
    assert_eq!(images.images.len(), 1);

    let mut control = ControlClient::new(channel);
    let cluster = control.get_cluster(v1::GetClusterRequest {}).await.unwrap().into_inner();
    assert!(cluster.ca_certificate.starts_with("-----BEGIN CERTIFICATE"));
    let nodes = control.list_nodes(v1::ListNodesRequest::default()).await.unwrap().into_inner();
    assert_eq!(nodes.nodes.len(), 2);

    let container = types::ContainerSpec { image: IMAGE.into(), ..Default::default() };
    let mut spec = types::ServiceSpec {
        name: name.to_owned(),
        task: types::TaskSpec { container, ..Default::default() },
        mode: types::ServiceMode::Replicated(1),
        ..Default::default()
    };
    let request = v1::CreateServiceRequest { spec: Some((&spec).into()) };
    control.create_service(request).await.unwrap();
    let service = running(&mut control, name, 1).await;
    spec.mode = types::ServiceMode::Replicated(2);
    let request = v1::UpdateServiceRequest {
        id: service.id.clone(),
        spec_version: service.meta.unwrap().spec_version,
        spec: Some((&spec).into()),
    };
    control.update_service(request).await.unwrap();
    running(&mut control, name, 2).await;
    let services = vec![name.to_owned()];
    let request = v1::ListTasksRequest { services: services.clone(), ..Default::default() };
    assert_eq!(control.list_tasks(request).await.unwrap().into_inner().tasks.len(), 2);
    let request = v1::LogsRequest { services, ..Default::default() };
    let mut lines = control.logs(request).await.unwrap().into_inner();
    assert!(lines.message().await.unwrap().is_some(), "it says where it listens");
    control.remove_service(named(name)).await.unwrap();
    let gone = control.get_service(named(name)).await.unwrap_err();
    assert_eq!(wire::status_to_fault(&gone).code, types::ErrorCode::NotFound);

    let name = name.to_owned();
    let network = types::NetworkSpec { name, ipv4: true, ..Default::default() };
    let request = v1::CreateNetworkRequest { spec: Some((&network).into()) };
    control.create_network(request).await.unwrap();
    control.remove_network(named(&network.name)).await.unwrap();
}

#[test]
fn every_manager_serves_clients_of_the_first_release() {
    let lab = joined(2, 0).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (at, name) in [(1, "one"), (2, "two")] {
        let socket = lab.host(at).socket();
        runtime.block_on(async { drive(dial(socket).await, name).await });
    }
}
