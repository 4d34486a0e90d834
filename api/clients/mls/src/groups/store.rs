//! The set of groups that a device stores.
//!
//! Any stranger can invite a device, and any admin can invite a former member again. This module
//! decides which of those groups are read now, which wait, and which are deleted.

use std::collections::BTreeMap;

use heliograph_roster::Digest;

use crate::{
    device::Device,
    error::Error,
    group::{Goal, Group, GroupInfo, NoticeState, Worker},
    host::Host,
};

/// Strangers choose how many invitations a device gets, and their size. Of further invitations, only
/// the group's id is kept until the app has decided on some.
const MAX_INVITATIONS: usize = 100;
/// The roster of a former group is never deleted, and grows when its admin invites the user again.
/// Such invitations wait while former groups may take this many records, which is up to 90 MB.
const MAX_FORMER_RECORDS: usize = 100_000;

/// The groups of a device that has a user.
pub(super) struct Store<'a, H> {
    pub(super) host: &'a mut H,
    pub(super) device: &'a mut Device,
    pub(super) groups: &'a mut BTreeMap<Digest, Group>,
}

impl<H: Host> Store<'_, H> {
    /// Returns a group, and adds it if it is unknown.
    pub(super) fn insert(&mut self, group_id: Digest) -> &mut Group {
        self.groups.entry(group_id).or_insert_with(|| Group::new(group_id))
    }

    /// Brings a group to a goal, and then enforces the limits of the store.
    pub(super) async fn run(&mut self, group_id: &Digest, goal: Goal) -> Result<(), Error> {
        if matches!(goal, Goal::Read | Goal::RemoveDevices) && self.lacks_room_for(group_id) {
            self.postpone(group_id).await?;
            // A removal is not complete until the group has been read.
            return if matches!(goal, Goal::Read) { Ok(()) } else { Err(Error::GroupBusy) };
        }
        let group = self.groups.get_mut(group_id).ok_or(Error::UnknownGroup)?;
        let old_weight = group.membership.invitation_weight();
        let result = Worker::new(self.host, self.device, group, goal).run().await;
        if result.is_ok() {
            group.membership.set_notice(NoticeState::Handled);
        }
        let weight = group.membership.invitation_weight();
        if weight > old_weight && self.count_invitations() - weight >= MAX_INVITATIONS {
            self.device.postpone_invitation(*group_id);
            self.delete(group_id).await?;
        } else if !result.as_ref().is_err_and(Error::is_retryable) {
            // A group that is still unread keeps its place until the next sync.
            self.delete_if_obsolete(group_id).await?;
        }
        result
    }

    /// Runs a goal in each group that can change without a notice.
    pub(super) async fn run_all(&mut self, goal: fn() -> Goal) -> Result<(), Error> {
        let groups = self.groups.values().filter(|group| group.membership.needs_sync());
        let mut result = Ok(());
        for id in groups.map(Group::id).collect::<Vec<_>>() {
            match self.run(&id, goal()).await {
                Err(error) if error.class().is_outage() => return Err(error),
                // Another group's lasting error must not keep the caller from trying again.
                Err(error) if error.is_retryable() => result = Err(error),
                other => result = result.and(other),
            }
        }
        result
    }

    /// Reads a group of which the relay has sent a notice.
    pub(super) async fn read_announced(&mut self, group_id: &Digest) -> Result<(), Error> {
        let is_new = !self.is_known_to_app(group_id);
        self.insert(*group_id);
        self.run(group_id, Goal::Read).await?;
        if is_new {
            self.try_upload_backup().await;
        }
        Ok(())
    }

    /// Stores a notice that has failed and that the SDK acknowledges, unless a sync reads its group
    /// anyway. The notice may be the only trace of an invitation.
    pub(super) async fn keep_notice(&mut self, group_id: &Digest) -> Result<(), Error> {
        match self.groups.get(group_id).filter(|group| group.membership.status().is_some()) {
            Some(group) if group.membership.needs_sync() => Ok(()),
            Some(_) => self.postpone(group_id).await,
            None => {
                self.device.postpone_invitation(*group_id);
                self.device.save(self.host).await
            }
        }
    }

    /// Reads postponed invitations until one of them is still open.
    pub(super) async fn resume_invitations(&mut self) -> Result<(), Error> {
        let count = self.count_invitations();
        while count < MAX_INVITATIONS
            && self.count_invitations() == count
            && let Some(id) = self.device.postponed_invitation()
        {
            match self.read_announced(&id).await {
                Err(error) if error.class().is_outage() => return Err(error),
                // The store has no other trace of an invitation that is still unread.
                Err(_) if !self.is_known_to_app(&id) => {
                    self.device.rotate_postponed_invitations();
                    break;
                }
                _ => {}
            }
            self.device.forget_postponed_invitation(&id);
            self.device.save(self.host).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_if_obsolete(&mut self, group_id: &Digest) -> Result<(), Error> {
        let Some(group) = self.groups.get(group_id).filter(|group| group.is_obsolete()) else {
            return Ok(());
        };
        if let Some(invitation) = group.membership.as_past_invitation() {
            self.device.directory.remember(invitation);
        }
        self.delete(group_id).await
    }

    /// Forgets the devices of the users that no stored roster has listed.
    pub(super) async fn prune_directory(&mut self) -> Result<(), Error> {
        let listed = self.groups.values().flat_map(|group| &group.chain().listed);
        let users = listed.map(|listed| listed.user).chain([self.device.user()]).collect();
        self.device.directory.retain(users);
        self.device.save(self.host).await
    }

    /// Uploads the backup, which names the active groups.
    pub(super) async fn upload_backup(&mut self) -> Result<(), Error> {
        let groups = self.groups.values().filter(|group| group.membership.check_active().is_ok());
        let groups = groups.map(Group::id).collect();
        self.device.upload_backup(self.host, groups).await
    }

    /// Uploads the backup after an operation that has succeeded. The next sync reports a failure.
    pub(super) async fn try_upload_backup(&mut self) {
        let _ = self.upload_backup().await;
    }

    fn is_known_to_app(&self, group_id: &Digest) -> bool {
        self.groups.get(group_id).and_then(GroupInfo::new).is_some()
    }

    fn count_invitations(&self) -> usize {
        self.groups.values().map(|group| group.membership.invitation_weight()).sum()
    }

    /// Returns `true` for a former group if the store has no room for its new records.
    fn lacks_room_for(&self, group_id: &Digest) -> bool {
        let records = self.groups.values().map(|group| group.membership.former_records());
        self.groups.get(group_id).is_some_and(|group| group.membership.is_former())
            && records.sum::<usize>() >= MAX_FORMER_RECORDS
    }

    /// Leaves a former group to a later sync.
    async fn postpone(&mut self, group_id: &Digest) -> Result<(), Error> {
        let group = self.groups.get_mut(group_id).ok_or(Error::UnknownGroup)?;
        group.membership.set_notice(NoticeState::Postponed);
        group.save(self.host, self.device).await
    }

    async fn delete(&mut self, group_id: &Digest) -> Result<(), Error> {
        if let Some(group) = self.groups.get(group_id) {
            self.device.save(self.host).await?;
            group.delete(self.host).await?;
        }
        self.groups.remove(group_id);
        self.prune_directory().await
    }
}
