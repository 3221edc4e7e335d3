//! The leader's part of `/volumes`, for cluster volumes (CSI).

use docker_api::object::csi::{CsiUpdateRequest, CsiVolumeObject};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use state::Snapshot;
use types::Fault;
use types::csi::{CsiPhase, CsiVolume, CsiVolumeRequest};
use types::labels::{LabelObject, respell};

fn to_api(view: &Snapshot, volume: &CsiVolume) -> CsiVolumeObject {
    CsiVolumeObject::new(volume, view.csi_status(volume))
}

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let all: Vec<_> = cluster.view.csi_volumes().map(|it| to_api(&cluster.view, it)).collect();
    Ok(docker_api::json(&all))
}

pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&to_api(&cluster.view, cluster.csi_volume(&request.parameter)?)))
}

/// Creates the volume, and returns it with the warnings.
pub(crate) async fn store(
    cluster: &ClusterRequest,
    mut wanted: CsiVolumeRequest,
) -> Result<(CsiVolume, Vec<String>), Fault> {
    respell(LabelObject::CsiVolume, &mut wanted.labels, None);
    let mut warnings = docker_api::label_warnings(LabelObject::CsiVolume, &wanted.labels);
    let volume = cluster.create_csi_volume(wanted).await?;
    if volume.phase == CsiPhase::Creating {
        let status = cluster.view.csi_status(&volume);
        warnings.push(format!("the volume is still {status}: see `shoal volume ls --cluster`"));
    }
    Ok((volume, warnings))
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let (volume, warnings) = store(&cluster, request.json().await?).await?;
    let shown = to_api(&cluster.view, &volume);
    let warning = (!warnings.is_empty()).then(|| format!("WARNING: {}", warnings.join(" ")));
    Ok(docker_api::with_warning(docker_api::created(&shown), warning))
}

pub(crate) async fn update(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let version = request.query.version("swarm object")?;
    let CsiUpdateRequest { spec } = request.json().await?;
    let spec = spec.ok_or_else(|| Fault::invalid("Spec", "specify the volume's new spec"))?;

    cluster.update_csi_volume(cluster.csi_volume(&request.parameter)?, version, spec).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let volume = cluster.csi_volume(&request.parameter)?;
    if !request.query.flag("force") {
        cluster.delete_csi_volume(volume).await?;
        return Ok(docker_api::no_content());
    }

    let volume = cluster.forget_csi_volume(volume).await?;
    let driver = volume.driver();
    let name = volume.name_for_driver();
    let place = if volume.attachments.is_empty() { "" } else { ", and may still be attached" };
    let warning = volume.disk.as_ref().map(|disk| {
        format!(
            "WARNING: the volume still exists in {driver} as {}, named {name}{place}",
            disk.handle
        )
    });
    Ok(docker_api::with_warning(docker_api::no_content(), warning))
}
