//! `/shoal/volumes`: the volumes of all nodes.
//!
//! Owns: reading these requests. Does not know: how a volume moves or is backed up.
//! Invariant: a command is answered when its effect is there.

use std::sync::Arc;

use engine::{Answer, ApiRequest, Line, escaped};
use manager::Turn;
use manager::api::{find, settings_of};
use membership::Node;
use serde_json::json;
use types::{ErrorCode, Fault, VolumeAction};

fn said(message: Result<String, Fault>) -> Answer {
    Ok(engine::json(&json!({ "Message": message? })))
}

pub(crate) async fn list(turn: Turn, _: ApiRequest) -> Answer {
    Ok(engine::list(turn.api.volumes().into_iter().map(|(volume, _)| volume)))
}

pub(crate) async fn relocate(turn: Turn, request: ApiRequest) -> Answer {
    let node = match request.query.get("node") {
        "" => return Err(Fault::invalid("node", "name the node that the volume moves to")),
        name => find::node(&turn.view, name)?,
    };
    said(turn.move_volume(&request.parameter, node).await)
}

pub(crate) async fn start(turn: Turn, request: ApiRequest) -> Answer {
    let accepts_loss = request.query.strict_flag("accept-loss")?;
    said(turn.start_volume(&request.parameter, accepts_loss).await)
}

pub(crate) async fn use_kept(turn: Turn, request: ApiRequest) -> Answer {
    said(turn.use_volume(&request.parameter).await)
}

pub(crate) async fn backup(turn: Turn, request: ApiRequest) -> Answer {
    said(turn.run_volume_job(&request.parameter, VolumeAction::Backup).await)
}

pub(crate) async fn restore(turn: Turn, request: ApiRequest) -> Answer {
    let [at, name] = ["at", "as"]
        .map(|key| Some(request.query.get(key).to_owned()).filter(|text| !text.is_empty()));
    let at = at.map(|text| text.parse().map(base::Timestamp)).transpose();
    let at = at.map_err(|_| Fault::invalid("at", "write milliseconds since 1970"))?;
    if let Some(name) = name.as_ref().filter(|name| turn.view.volume(name).is_some()) {
        return Err(Fault::invalid("--as", format!("volume {name} exists: write a new name")));
    }
    said(turn.run_volume_job(&request.parameter, VolumeAction::Restore { at, name }).await)
}

pub(crate) async fn key(turn: Turn, _: ApiRequest) -> Answer {
    match settings_of(&turn.view)?.backup_key.0.as_str() {
        "" => Err(Fault::new(
            ErrorCode::FailedPrecondition,
            "there is none until all managers are upgraded",
        )),
        key => Ok(engine::json(&json!({ "Key": key }))),
    }
}

/// Asks the home: a folder of backups may be mounted there alone.
pub(crate) async fn backups(turn: Turn, request: ApiRequest) -> Answer {
    let volume = turn.volume(&request.parameter)?;
    let away = |why: &dyn std::fmt::Display| {
        Fault::new(
            ErrorCode::Unavailable,
            format!("the node of {} cannot be asked: {why}", volume.name),
        )
    };
    let home = volume.home.ok_or_else(|| away(&"it has none yet"))?;
    let connection = turn.api.call_node(home).await.map_err(|why| away(&why))?;
    let mut line = Line::open(connection).await.map_err(|error| away(&error))?;
    let mut request = request.into_request();
    *request.uri_mut() = format!("/shoal/node/backups/{}", escaped(&volume.name))
        .parse()
        .map_err(|error| away(&error))?;
    line.send(request).await.map_err(|unsent| away(&unsent.error))
}

pub(crate) async fn backups_here(node: Arc<Node>, request: ApiRequest) -> Answer {
    Ok(engine::json(&node.volume_backups(&request.parameter).await?))
}
