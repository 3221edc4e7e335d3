//! A second database, whose volumes have the same names as those of the first.

use std::sync::Arc;

use state::Change;
use types::{Service, ServiceId, ServiceSpec, Volume};

use super::{PeerLinks, World};

/// Starting a task takes long on a host whose calls fail.
const START_STEPS_MAX: u64 = 1_200;

impl World {
    pub(super) fn has_namesake(&self) -> bool {
        matches!(self.plan.seed % 7, 0 | 4)
    }

    /// A constraint gives it data of its own, and is then removed.
    pub(super) async fn create_namesake(&mut self, lines: &mut PeerLinks) -> Result<(), String> {
        let first = self.wait_for_databases(lines, 1).await?;
        let taken = self.seen().0[0].0;
        let free = ServiceSpec { name: "namesake".into(), ..ServiceSpec::clone(&first.spec) };

        let mut apart = free.clone();
        apart.task.placement.constraints = vec![format!("node.id!={}", self.hosts[taken].node)];
        let id = ServiceId(self.random.generate());
        let spec = Arc::new(apart);
        while !self.write(Change::CreateService { id, spec: Arc::clone(&spec) }).await
            && self.group.committed().service(id).is_none()
        {}
        self.wait_for_databases(lines, 2).await?;

        while let Some(service) = self.group.committed().service(id).filter(|it| it.spec == spec) {
            let expect = service.meta.spec_version;
            self.write(Change::UpdateService { id, expect, spec: Arc::new(free.clone()) }).await;
        }
        Ok(())
    }

    /// Waits until this many containers run, and returns the first service.
    async fn wait_for_databases(
        &mut self,
        lines: &mut PeerLinks,
        count: usize,
    ) -> Result<Arc<Service>, String> {
        for _ in 0..START_STEPS_MAX {
            self.pass(lines, 1).await?;
            if let Some(first) = self.group.committed().service_by_name("db")
                && self.seen().0.len() == count
            {
                return Ok(Arc::clone(first));
            }
        }
        Err(format!("database {count} never started"))
    }

    /// The first volume of one of the databases.
    pub(super) fn target_of_fault(&mut self) -> Option<Arc<Volume>> {
        let skipped = if self.has_namesake() { self.random.random_below(2) } else { 0 };
        self.group.committed().volumes().nth(skipped as usize).cloned()
    }
}
