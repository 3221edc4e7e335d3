//! Stores the settings, sync requests and progress of stacks that follow Git.

use state::{Change, ChangeAuthor};
use types::git_follow::{FollowSettings, GitFollow};
use types::{ErrorCode, Fault, RecordKind, stack};

use super::{ClusterApi, ClusterRequest, cluster_record};

const ATTEMPTS_MAX: u32 = 10;

impl ClusterRequest {
    pub fn git_follow(&self, name: &str) -> Result<&GitFollow, Fault> {
        self.view.git_follow(name).ok_or_else(|| not_following(name))
    }

    pub fn check_follow(&self, name: &str, settings: &FollowSettings) -> Result<(), Fault> {
        self.epoch_for_sync()?;
        settings.validate(name)
    }

    /// Starts following, or replaces the settings. Either requests a sync and cancels an expiry.
    pub async fn follow_git(&self, name: &str, settings: FollowSettings) -> Result<(), Fault> {
        self.check_follow(name, &settings)?;
        let mut follow = self.api.snapshot().git_follow(name).cloned().unwrap_or_default();
        name.clone_into(&mut follow.name);
        follow.id = self.api.new_id().to_string();
        follow.epoch = self.epoch_for_sync()?;
        follow.settings = settings;
        follow.requested += 1;
        follow.deploy.is_running = false;
        follow.deploy.digest.clear();

        let mut changes = vec![Change::set_git_follow(follow)];
        let view = self.api.snapshot();
        if let Some(record) = view.stack(name).filter(|it| it.expiry.is_some()) {
            view.check_not_expired(record)?;
            changes.push(Change::set_stack(stack::StackRecord { expiry: None, ..record.clone() }));
        }
        self.write(changes).await.map(drop)
    }

    /// A deploy token may request a sync, although it can't write the record itself.
    pub async fn request_sync(&self, name: &str) -> Result<(), Fault> {
        let target = access::AccessTarget::One { name, stack: Some(name) };
        access::authorize(&self.caller, types::Permission::Deploy, target)?;

        let epoch = self.epoch_for_sync()?;
        if self.view.is_follow_paused(self.git_follow(name)?) && !self.caller.is_admin() {
            let message = format!("Permission denied: a restore has paused stack {name}");
            let hint = format!("ask an administrator to run `shoal stack sync {name}`");
            return Err(Fault::new(ErrorCode::PermissionDenied, message).hint(hint));
        }

        let request = |follow: &mut GitFollow| {
            follow.requested += 1;
            follow.epoch = epoch;
        };
        self.api.update_git_follow(self.git_follow(name)?, request).await
    }

    pub async fn unfollow_git(&self, name: &str) -> Result<(), Fault> {
        self.git_follow(name)?;
        access::authorize_whole_stack(&self.view, &self.caller, name)?;
        let removal = Change::RemoveRecord((RecordKind::GitFollow, name.to_owned()));
        self.write(vec![removal]).await.map(drop)
    }

    fn epoch_for_sync(&self) -> Result<u64, Fault> {
        if self.view.is_rehearsal() {
            let message = "stacks don't follow Git in the rehearsal of a restore";
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }
        Ok(cluster_record(&self.view)?.epoch)
    }
}

impl ClusterApi {
    /// Edits the stored version of a record, unless it has been removed or replaced. An edit that
    /// changes nothing isn't written.
    pub async fn update_git_follow(
        &self,
        known: &GitFollow,
        edit: impl Fn(&mut GitFollow),
    ) -> Result<(), Fault> {
        let mut attempt = 1;
        loop {
            let old = self.snapshot().git_follow(&known.name).cloned();
            let old =
                old.filter(|it| it.id == known.id).ok_or_else(|| not_following(&known.name))?;
            let mut follow = old.clone();
            edit(&mut follow);
            if follow == old {
                return Ok(());
            }

            let changes = vec![Change::set_git_follow(follow)];
            match self.store_changes(ChangeAuthor::Cluster, "", changes).await {
                Err(fault) if fault.code == ErrorCode::OutOfDate && attempt < ATTEMPTS_MAX => {
                    attempt += 1
                }
                result => return result.map(drop),
            }
        }
    }
}

fn not_following(name: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("stack {name} doesn't follow a Git repository"))
        .hint("see `shoal stack follow --help`")
}
