//! The shared dashboard's sessions on this manager.
//!
//! They only exist in memory, so no restart or restore can bring back a session that has ended.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use docker_api::dashboard::DashboardHost;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use types::Fault;

use crate::auth::{constant_time_eq, secret};
use crate::site::{Slots, Workspace};
use crate::unavailable;

pub(crate) const LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);
pub(crate) const SESSIONS_PER_TOKEN_MAX: usize = 8;
pub(crate) const COMMANDS_PER_TOKEN_MAX: usize = 4;
const SHELLS_PER_TOKEN_MAX: usize = 8;

pub(crate) struct Session {
    /// The secret in the cookie.
    pub(crate) id: String,
    pub(crate) csrf_token: String,
    pub(crate) api_token: String,
    pub(crate) workspace: Workspace,
    has_ended: watch::Sender<bool>,
}

#[derive(Default)]
pub(crate) struct Sessions {
    /// By user name, oldest first. An ended session stays until its commands have finished.
    by_user: Mutex<BTreeMap<String, Vec<Weak<Session>>>>,
    /// Each task owns one session.
    tasks: Mutex<JoinSet<()>>,
}

impl Sessions {
    /// If the user has too many sessions, this ends the oldest.
    pub(crate) fn open(
        &self,
        host: &dyn DashboardHost,
        user: &str,
        api_token: String,
    ) -> Result<Arc<Session>, Fault> {
        let mut by_user = self.by_user.lock();
        by_user.retain(|_, sessions| {
            sessions.retain(|session| session.strong_count() > 0);
            !sessions.is_empty()
        });

        let own = by_user.entry(user.to_owned()).or_default();
        let slots = match own.iter().find_map(Weak::upgrade) {
            Some(other) => Arc::clone(&other.workspace.slots),
            None => Slots::new(COMMANDS_PER_TOKEN_MAX, SHELLS_PER_TOKEN_MAX),
        };
        let open = own.iter().rev().filter_map(Weak::upgrade).filter(|it| it.is_open());
        open.skip(SESSIONS_PER_TOKEN_MAX - 1).for_each(|session| session.end());

        let invalid = host.until_invalid(api_token.clone());
        let session = Arc::new(Session {
            id: secret().map_err(unavailable)?,
            csrf_token: secret().map_err(unavailable)?,
            api_token,
            workspace: Workspace::new(slots),
            has_ended: watch::Sender::new(false),
        });
        own.push(Arc::downgrade(&session));

        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(Arc::clone(&session).supervise(invalid));
        Ok(session)
    }

    pub(crate) fn find(&self, id: &str) -> Option<Arc<Session>> {
        let by_user = self.by_user.lock();
        let mut all = by_user.values().flatten().filter_map(Weak::upgrade);
        all.find(|session| constant_time_eq(id, &session.id) && session.is_open())
    }
}

impl Session {
    fn is_open(&self) -> bool {
        !*self.has_ended.borrow()
    }

    pub(crate) fn end(&self) {
        self.has_ended.send_replace(true);
    }

    pub(crate) async fn ended(&self) {
        let mut changes = self.has_ended.subscribe();
        let _ = changes.wait_for(|has_ended| *has_ended).await;
    }

    async fn supervise(self: Arc<Self>, invalid: BoxFuture<'static, Fault>) {
        tokio::select! {
            biased;
            () = self.ended() => {}
            _ = tokio::time::timeout(LIFETIME, invalid) => self.end(),
        }

        self.workspace.close_shells().await;
        // Signing out must not stop a deploy halfway. The host does stop it if the token is gone.
        self.workspace.finish_commands().await;
    }
}
