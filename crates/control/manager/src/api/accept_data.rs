//! Lets a service continue with host directories that were lost, moved or restored.

use std::sync::Arc;

use base::path;
use state::Change;
use types::slot_data::{Binding, Data, SlotData};
use types::{ErrorCode, Fault, NodeId, Record, Service, TaskState};

use super::ClusterRequest;

/// Which of a service's directories have changed.
#[derive(Clone, Copy, Debug)]
pub enum AcceptedData<'a> {
    /// All of them, on the node that has them. Only one replica may have any.
    All,
    /// The one with this path, or the anonymous volume with this name.
    One(&'a str),
    /// All of one replica's are on this node now. If several replicas have their own, the path of
    /// one directory says which is meant.
    MovedTo(NodeId, Option<&'a str>),
}

impl ClusterRequest {
    /// Makes the service's next task take whatever it finds at those paths. That also applies to
    /// the services that share them.
    pub async fn accept_data(
        &self,
        service: &Service,
        accepted: AcceptedData<'_>,
    ) -> Result<(), Fault> {
        let name = &service.spec.name;
        let records =
            Vec::from_iter(self.view.slot_records_of(name).filter(|it| accepted.is_about(it)));
        // Accepting a directory that the user hasn't checked could start another replica empty.
        if let [_, second, ..] = &records[..]
            && !matches!(accepted, AcceptedData::One(_))
        {
            let message = format!("several replicas of service {name} have data of their own");
            let example = second.bindings.iter().find(|it| it.data.fixed_node().is_some());
            let example = example.map_or("", |it| it.data.name());
            let hint = format!("add the path of the directory that you mean, such as {example}");
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        let bindings = records.into_iter().flat_map(|record| &record.bindings);
        let fixed = bindings.map(|it| &it.data).filter(|data| data.fixed_node().is_some());
        let chosen = Vec::from_iter(fixed.filter(|data| accepted.covers(data)));
        if chosen.is_empty() {
            let which = match accepted {
                AcceptedData::One(path) | AcceptedData::MovedTo(_, Some(path)) => {
                    format!("the host directory {path}")
                }
                _ => "a host directory".to_owned(),
            };
            let message = format!("service {name} is not bound to {which}");
            let hint = "for a lost volume, use `shoal volume start NAME --accept-loss`";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        let mut nodes = chosen.iter().filter_map(|data| data.fixed_node());
        if !matches!(accepted, AcceptedData::MovedTo(..))
            && nodes.any(|node| self.view.node(node).is_none_or(|it| it.is_lost()))
        {
            let message = format!("the node with the data of service {name} is down or removed");
            let hint = "add --node with the node on which it should continue";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        if let AcceptedData::MovedTo(node, _) = accepted
            && self.view.excludes(service, node)
        {
            let node = self.view.node_name(node);
            let message = format!("the constraints of service {name} exclude {node}");
            let hint = "let it run on both nodes first, or choose another node";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }

        let records = self.view.slot_records();
        let changed = Vec::from_iter(records.filter_map(|it| accepted.apply(it, &chosen)));
        if matches!(accepted, AcceptedData::MovedTo(..)) {
            let mut others = changed.iter().filter(|record| record.service != *name);
            others.try_for_each(|record| self.check_not_running(&record.service))?;
        }

        let changes =
            changed.into_iter().map(|record| Change::SetRecord(Arc::new(Record::SlotData(record))));
        let changes = Vec::from_iter(changes);
        match changes.is_empty() {
            true => Ok(()),
            false => self.write(changes).await.map(drop),
        }
    }

    /// A service that the user hasn't named must not be taken from the data that it is running on.
    fn check_not_running(&self, name: &str) -> Result<(), Fault> {
        let view = &self.view;
        let mut tasks =
            view.service_by_name(name).into_iter().flat_map(|it| view.tasks_of_service(it.id));
        let is_running = tasks.any(|task| {
            task.status.state == TaskState::Running
                && view.is_anchored(task)
                && view.node_of(task).is_some_and(|node| !node.is_lost())
        });
        let message = format!("service {name} is running on one of those directories");
        let hint = format!("run `shoal service stop {name}` before you copy them; it moves too");
        match is_running {
            true => Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint)),
            false => Ok(()),
        }
    }
}

impl AcceptedData<'_> {
    fn is_about(self, record: &SlotData) -> bool {
        let all = record.bindings.iter().map(|binding| &binding.data);
        let mut fixed = all.filter(|data| data.fixed_node().is_some());
        match self {
            Self::MovedTo(_, Some(path)) => fixed.any(|data| Self::One(path).covers(data)),
            _ => fixed.next().is_some(),
        }
    }

    /// Only its name gives an anonymous volume up. After a move, the new node must have it, as a
    /// host does that has joined again.
    fn covers(self, data: &Data) -> bool {
        match self {
            Self::One(name) => data.name() == name || data.name() == path::clean(name),
            Self::MovedTo(node, _) if data.fixed_node() != Some(node) => true,
            Self::All | Self::MovedTo(..) => matches!(data, Data::Directory { .. }),
        }
    }

    /// Returns the record as it is afterwards, unless it stays the same.
    fn apply(self, record: &SlotData, chosen: &[&Data]) -> Option<SlotData> {
        let accept = |binding: &Binding| {
            let data = &binding.data;
            let is_same =
                |it: &&Data| (it.name(), it.fixed_node()) == (data.name(), data.fixed_node());
            match data {
                _ if !chosen.iter().any(is_same) => Some(binding.clone()),
                Data::Directory { node, path, .. } => {
                    let node = if let Self::MovedTo(other, _) = self { other } else { *node };
                    let data = Data::Directory { node, path: path.clone(), identity: None };
                    Some(Binding { target: binding.target.clone(), data })
                }
                Data::ImageVolume { name, .. } if let Self::MovedTo(node, _) = self => {
                    let data = Data::ImageVolume { node, name: name.clone() };
                    Some(Binding { target: binding.target.clone(), data })
                }
                Data::Template { source, .. } if let Self::MovedTo(node, _) = self => {
                    let data = Data::Template { node, source: source.clone() };
                    Some(Binding { target: binding.target.clone(), data })
                }
                _ => None,
            }
        };
        let [bindings, former] =
            [&record.bindings, &record.former].map(|it| it.iter().filter_map(accept).collect());
        Some(SlotData { bindings, former, ..record.clone() }).filter(|new| new != record)
    }
}
