//! The requests that bring a group to the state that the app asked for.
//!
//! The worker looks at the group's record, takes the most urgent step, and looks again. It never
//! assumes that a commit won: the commit takes effect when the worker reads it from the log. A lost
//! race, a lost response and a crash therefore all continue in the same way.

use std::collections::BTreeMap;

use super::{
    log::{Admission, is_consistent, relay_removals},
    state::{Fault, Group, PendingCommit, Status},
};
use crate::{
    bytes::random_id,
    device::Device,
    error::Error,
    host::Host,
    identity::{Identity, Link},
    relay::{
        CommitRequest, GROUP_NOT_FOUND, NOT_A_MEMBER, Page, Relay, STALE_EPOCH, SealedMessage,
    },
    session::{Candidate, Proposals, Session},
};

/// A lost commit race takes two steps, and means that another member made progress. This limit
/// allows as many lost races as a group has devices.
const MAX_STEPS: usize = 512;
/// A relay that never ends its log must not keep the device reading forever.
const MAX_PAGES: usize = 10_000;
/// The relay's limits for one request with messages.
const MAX_BATCH_MESSAGES: usize = 64;
const MAX_BATCH_BYTES: usize = 256 * 1024;

/// The state that the app asked for. Every goal includes sending the unsent messages.
pub(crate) enum Goal {
    /// The log is read, as far as the app keeps up with the events.
    Read,
    /// Nothing else is required, so the log is read only if the relay asks for it.
    Send,
    /// The group exists on the relay, and these users are members.
    Add(Vec<Link>),
    /// The other devices of this device's user are members, if they can be added.
    AddOwnDevices,
    /// The users with these ids are not members.
    Remove(Vec<String>),
    /// This device has replaced its keys.
    UpdateKeys,
}

/// The result of claiming a device's key package: the package, or the relay's error code.
type Claim = Result<Candidate, Option<String>>;

pub(crate) struct Worker<'a, H> {
    host: &'a mut H,
    device: &'a mut Device,
    group: &'a mut Group,
    /// The relay's epoch at the end of the log, or 0 if the group is not on the relay.
    relay_epoch: u64,
    /// Claimed packages stay usable after a lost race, because their Welcome was never delivered.
    claims: BTreeMap<String, Claim>,
    /// The last commit that this worker prepared for its goal.
    goal_commit: Option<String>,
}

impl<'a, H: Host> Worker<'a, H> {
    pub(crate) fn new(host: &'a mut H, device: &'a mut Device, group: &'a mut Group) -> Self {
        Self { host, device, group, relay_epoch: 0, claims: BTreeMap::new(), goal_commit: None }
    }

    /// Works until the goal is reached, or until this device is no longer a member.
    pub(crate) async fn run(mut self, goal: Goal) -> Result<(), Error> {
        let result = self.take_steps(goal).await;
        result.and(self.save().await)
    }

    /// Stores the changes of the group and the device.
    pub(crate) async fn save(&mut self) -> Result<(), Error> {
        // A revocation must be stored before the commit that carried it counts as read. A key
        // package may be deleted only after the session that it opened is stored.
        self.device.save(self.host).await?;
        if self.group.is_dirty {
            let name = Group::record_name(&self.group.id);
            let record = self.device.codec.encode(&name, self.group)?;
            self.host.write(name, Some(record)).await?;
            self.group.is_dirty = false;
        }
        self.group.used_packages.iter().for_each(|package| self.device.consume_package(package));
        self.device.save(self.host).await?;
        self.group.used_packages.clear();
        Ok(())
    }

    async fn take_steps(&mut self, mut goal: Goal) -> Result<(), Error> {
        let mut must_read =
            !matches!(goal, Goal::Send) || self.group.fault.is_some() || self.group.is_paused;
        for _ in 0..MAX_STEPS {
            let is_idle = matches!(goal, Goal::Read)
                && self.group.unsent.is_empty()
                && self.group.open_commit().is_none();
            if must_read && !self.read_log(is_idle, &mut goal).await? {
                return Ok(());
            }
            let has_open_commit = self.group.open_commit().is_some();
            must_read = match self.group.status {
                Status::Invited(_) | Status::Removed { .. } => return Ok(()),
                _ if has_open_commit => self.send_commit().await.map(|()| true)?,
                _ if self.can_stop_leaving() => return self.leave().await,
                // A group that has expired on the relay is created again only when it is needed.
                _ if self.group.fault.is_some() && self.relay_epoch == 0 && is_idle => {
                    return Ok(());
                }
                _ if self.group.fault.is_some() => self.recover().await?,
                _ => {
                    self.group.announce_revocations(self.device, self.host.now_ms());
                    if self.prepare_commit(&goal).await? {
                        false
                    } else if self.group.unsent.is_empty() {
                        return Ok(());
                    } else {
                        self.send_messages().await?
                    }
                }
            };
        }
        Err(Error::GroupBusy)
    }

    /// Applies the new entries of the log. Returns `false` if it stopped before the end.
    async fn read_log(&mut self, may_pause: bool, goal: &mut Goal) -> Result<bool, Error> {
        for _ in 0..MAX_PAGES {
            if matches!(self.group.status, Status::Invited(_)) {
                return Ok(false);
            }
            let is_paused = may_pause && self.group.should_pause();
            if is_paused || self.group.is_backlog_full() {
                self.group.is_dirty |= !std::mem::replace(&mut self.group.is_paused, true);
                return if is_paused { Ok(false) } else { Err(Error::BacklogFull) };
            }
            let page = self.read_page(false).await?;
            for entry in &page.entries {
                if entry.position <= self.group.cursor {
                    return Err(Error::InvalidResponse);
                }
                if self.goal_commit.as_ref() == Some(&entry.id) && entry.sender == self.device.id()
                {
                    *goal = Goal::Send;
                }
                self.group.apply(self.device, entry, self.host.now_ms());
                if matches!(self.group.status, Status::Invited(_)) {
                    return Ok(false);
                }
            }
            if !page.more {
                self.relay_epoch = page.epoch;
                self.group.is_dirty |= std::mem::take(&mut self.group.is_paused);
                self.group.reach_end(&page);
                return Ok(true);
            }
            self.save().await?;
        }
        Err(Error::GroupBusy)
    }

    /// Reads a page of the log. A group that is missing or closed to this device has an empty log.
    async fn read_page(&mut self, with_members: bool) -> Result<Page, Error> {
        match Relay(self.host).read(&self.group.id, self.group.cursor, with_members).await {
            Err(error) if error.code() == GROUP_NOT_FOUND && self.group.is_active() => {
                Ok(Page::default())
            }
            Err(error) if [GROUP_NOT_FOUND, NOT_A_MEMBER].contains(&error.code()) => {
                self.group.mark_removed(self.host.now_ms());
                Ok(Page::default())
            }
            result => result,
        }
    }

    /// A device that cannot encrypt its request to be removed leaves without it.
    fn can_stop_leaving(&self) -> bool {
        let group = &self.group;
        group.is_leaving
            && (group.unsent.is_empty()
                || group.fault.is_some()
                || group.check_members(self.device).is_err())
    }

    async fn leave(&mut self) -> Result<(), Error> {
        Relay(self.host).leave(&self.group.id).await?;
        self.group.mark_removed(self.host.now_ms());
        Ok(())
    }

    async fn send_commit(&mut self) -> Result<(), Error> {
        self.save().await?;
        let Some(pending) = &mut self.group.pending else { return Ok(()) };
        match Relay(self.host).commit(&self.group.id, &pending.request).await {
            Err(error) if is_explained_by_log(&error) => Ok(()),
            // A limit for one invitation must not hold up the group's messages and removals.
            Err(error) if error.is_refusal() => {
                (pending.is_refused, self.group.is_dirty) = (true, true);
                Err(error)
            }
            result => result,
        }
    }

    /// Sends the first unsent messages. Returns `true` if the log must be read first.
    async fn send_messages(&mut self) -> Result<bool, Error> {
        if let Err(error) = self.group.check_members(self.device) {
            self.group.fail_unsent(self.group.unsent.len(), error.code());
            return Err(error);
        }
        let session = self.group.session.as_mut().ok_or(Error::NotAMember)?;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        self.group.is_dirty = true;
        for message in self.group.unsent.iter_mut().take(MAX_BATCH_MESSAGES) {
            let sealed = match message.sealed.take() {
                Some(sealed) => sealed,
                None => {
                    let content = session.encrypt(&self.device.key, &message.plaintext)?;
                    SealedMessage { id: random_id(), content }
                }
            };
            let sealed = message.sealed.insert(sealed);
            bytes += sealed.content.len();
            if bytes > MAX_BATCH_BYTES {
                break;
            }
            batch.push(sealed.clone());
        }
        self.save().await?;
        match Relay(self.host).send(&self.group.id, self.group.epoch, &batch).await {
            Ok(()) => {
                self.group
                    .mark_accepted(&batch.iter().map(|sealed| &sealed.id).collect::<Vec<_>>());
                Ok(false)
            }
            Err(error) if is_explained_by_log(&error) => Ok(true),
            Err(error) => {
                if !error.is_retryable() {
                    self.group.fail_unsent(batch.len(), error.code());
                }
                Err(error)
            }
        }
    }

    /// Prepares the next commit. Returns `false` if no commit is needed.
    async fn prepare_commit(&mut self, goal: &Goal) -> Result<bool, Error> {
        // Unwanted devices go first, so that they can read nothing that this device sends.
        let revoked = self.other_members(|member| self.device.is_revoked(member));
        if !revoked.is_empty() {
            return self.commit(Vec::new(), &revoked, true).map(|_| true);
        }
        let unwanted = self.other_members(|member| self.is_unwanted(&member.user));
        if !unwanted.is_empty() {
            return self.commit(Vec::new(), &unwanted, false).map(|_| true);
        }
        let (add, remove) = match goal {
            Goal::Read | Goal::Send | Goal::UpdateKeys => (Vec::new(), Vec::new()),
            Goal::AddOwnDevices => {
                let missing = self.group.missing_own_devices(self.device);
                (self.claim_exactly(&missing).await?, Vec::new())
            }
            Goal::Remove(users) => {
                (Vec::new(), self.other_members(|member| users.contains(&member.user.id)))
            }
            Goal::Add(users) => {
                // A user whose key has changed replaces the member with the old key.
                let is_outdated = |member: &Identity| {
                    users
                        .iter()
                        .any(|user| user.id == member.user.id && !user.is_same(&member.user))
                };
                (self.claim_users(users).await?, self.other_members(is_outdated))
            }
        };
        let is_needed = add.len() + remove.len() > 0
            || matches!(goal, Goal::UpdateKeys)
            || self.group.needs_key_update(self.host.now_ms()) && !self.group.is_leaving;
        if is_needed {
            self.goal_commit = Some(self.commit(add, &remove, false)?);
        }
        Ok(is_needed)
    }

    fn other_members(&self, is_selected: impl Fn(&Identity) -> bool) -> Vec<Identity> {
        let others = self.group.roster.iter().filter(|member| *member != self.device.identity());
        others.filter(|member| is_selected(member)).cloned().collect()
    }

    fn is_unwanted(&self, user: &Link) -> bool {
        let mut users = self.group.leaving_users.iter().chain(&self.group.removed_users);
        users.any(|unwanted| unwanted.is_same(user))
    }

    /// Prepares a commit of the current session, and returns its id.
    fn commit(
        &mut self,
        add: Vec<Candidate>,
        remove: &[Identity],
        revoke: bool,
    ) -> Result<String, Error> {
        let remaining = self.group.roster.iter().filter(|member| !remove.contains(member));
        if !is_consistent(remaining.chain(add.iter().map(|added| &added.identity))) {
            return Err(Error::InvalidArgument(
                "the group already has another device with the same id. Remove its user first.",
            ));
        }
        let devices = device_ids(&add);
        let keys = remove.iter().map(|member| member.key().clone()).collect();
        let session = self.group.session.as_ref().ok_or(Error::NotAMember)?;
        let (next, request) = session.commit(&self.device.key, &Proposals { add, remove: keys })?;
        let (remove, epoch) = (relay_removals(remove, &devices), self.group.epoch);
        Ok(self.set_pending(next, CommitRequest { epoch, add: devices, remove, revoke, ..request }))
    }

    fn set_pending(&mut self, next: Session, request: CommitRequest) -> String {
        let id = random_id();
        let request = CommitRequest { id: id.clone(), ..request };
        (self.group.pending, self.group.is_dirty) =
            (Some(PendingCommit { request, next, is_refused: false }), true);
        id
    }

    /// Claims and verifies a key package for each device, unless this worker already has one.
    async fn claim(&mut self, devices: &[String]) -> Result<(), Error> {
        let mut missing = devices.to_vec();
        missing.retain(|device| !self.claims.contains_key(device));
        missing.sort();
        missing.dedup();
        for claimed in Relay(self.host).claim(&self.group.id, &missing).await? {
            let candidate = (claimed.key_package.as_ref())
                .and_then(|package| Candidate::verify(package, self.host.now_ms()))
                .filter(|candidate| candidate.identity.device() == claimed.device)
                .filter(|candidate| !self.device.is_revoked(&candidate.identity));
            self.claims.insert(claimed.device, candidate.ok_or(claimed.error));
        }
        Ok(())
    }

    /// Returns the key packages that can be claimed for exactly these devices and keys.
    async fn claim_exactly(&mut self, devices: &[Identity]) -> Result<Vec<Candidate>, Error> {
        let ids: Vec<_> = devices.iter().map(|device| device.device().to_owned()).collect();
        self.claim(&ids).await?;
        let find = |device: &Identity| {
            let candidate = self.claims.get(device.device())?.as_ref().ok()?;
            let found = &candidate.identity;
            (found.user.is_same(&device.user) && found.key() == device.key())
                .then(|| candidate.clone())
        };
        Ok(devices.iter().filter_map(find).collect())
    }

    /// Returns the key packages of all devices of the users that are not members yet.
    async fn claim_users(&mut self, users: &[Link]) -> Result<Vec<Candidate>, Error> {
        let mut lists = Vec::new();
        for user in users.iter().filter(|user| !self.group.has_user(user)) {
            let listed = Relay(self.host).devices(&user.id).await?;
            let mut devices: Vec<_> = listed.into_iter().map(|entry| entry.device).collect();
            devices.sort();
            devices.dedup();
            lists.push((user, devices));
        }
        let all: Vec<_> = lists.iter().flat_map(|(_, devices)| devices.clone()).collect();
        self.claim(&all).await?;
        let mut candidates = Vec::new();
        for (user, devices) in lists {
            let claims: Vec<_> =
                devices.iter().filter_map(|device| self.claims.get(device)).collect();
            candidates.extend(select_devices(user, &claims)?);
        }
        Ok(candidates)
    }

    /// Prepares the commit that repairs a fault. Returns `true` if the log must be read first.
    async fn recover(&mut self) -> Result<bool, Error> {
        if self.group.fault == Some(Fault::Behind) && self.relay_epoch != 0 {
            let info = match Relay(self.host).info(&self.group.id).await {
                Ok(info) if info.epoch == self.relay_epoch => info,
                Err(error) if error.code() == NOT_A_MEMBER => {
                    self.group.mark_removed(self.host.now_ms());
                    return Ok(false);
                }
                Err(error) if !is_explained_by_log(&error) => return Err(error),
                _ => return Ok(true),
            };
            let (key, identity) = (&self.device.key, self.device.identity());
            let rejoined = info.group_info.and_then(|info| Session::rejoin(&info, key, identity));
            if let Some((next, request, signer)) = rejoined {
                match self.group.admit(self.device, &next, &signer, self.host.now_ms()) {
                    Admission::Join => {
                        self.set_pending(next, CommitRequest { epoch: info.epoch, ..request });
                        return Ok(false);
                    }
                    Admission::AskApp => {
                        self.group.ask_app(signer);
                        return Ok(false);
                    }
                    Admission::Reject => {}
                }
            }
        }
        if self.group.is_active() {
            self.restart().await
        } else {
            self.leave().await.map(|()| false)
        }
    }

    /// Prepares a new MLS group with the members that this device has verified. Returns `true` if
    /// the log must be read first.
    async fn restart(&mut self) -> Result<bool, Error> {
        let page = self.read_page(true).await?;
        if page.epoch != self.relay_epoch || !self.group.is_active() {
            return Ok(true);
        }
        let listed = page.members.unwrap_or_default();
        // A device that is behind may have missed removals, which the relay has seen.
        let is_behind = self.group.fault == Some(Fault::Behind) && self.relay_epoch != 0;
        let members = self.other_members(|member| {
            !self.is_unwanted(&member.user)
                && (!is_behind || listed.iter().any(|device| device == member.device()))
        });
        let mut proposals =
            Proposals { add: self.claim_exactly(&members).await?, remove: Vec::new() };
        let generation = self.host.now_ms().max(self.group.version.0 + 1);
        let (key, id) = (&self.device.key, format!("{}/{generation}", self.group.id));
        let session = Session::create(&id, key, self.device.identity())?;
        let (next, request) = session.commit(key, &proposals).or_else(|_| {
            // One member's unusable key package must not keep the others from recovering.
            for candidate in std::mem::take(&mut proposals.add) {
                proposals.add.push(candidate);
                if session.commit(key, &proposals).is_err() {
                    proposals.add.pop();
                }
            }
            session.commit(key, &proposals)
        })?;
        let (add, mut remove) = (device_ids(&proposals.add), listed);
        remove.retain(|device| !add.contains(device) && device != self.device.id());
        let revoke = self.group.roster.iter().any(|member| self.device.is_revoked(member));
        let epoch = self.relay_epoch;
        self.set_pending(next, CommitRequest { epoch, add, remove, revoke, ..request });
        Ok(false)
    }
}

/// Returns `true` for a rejection whose cause the device finds out by reading the log.
fn is_explained_by_log(error: &Error) -> bool {
    [STALE_EPOCH, NOT_A_MEMBER, GROUP_NOT_FOUND].contains(&error.code())
}

fn device_ids(candidates: &[Candidate]) -> Vec<String> {
    candidates.iter().map(|candidate| candidate.identity.device().to_owned()).collect()
}

/// Returns the key packages whose certificates lead to the user's contact link, or the most
/// specific reason why there is no such package.
fn select_devices(user: &Link, claims: &[&Claim]) -> Result<Vec<Candidate>, Error> {
    let (genuine, foreign): (Vec<_>, Vec<_>) = (claims.iter())
        .filter_map(|claim| claim.as_ref().ok().cloned())
        .partition(|candidate| candidate.identity.user.is_same(user));
    let is_refused = |claim: &&Claim| matches!(claim, Err(Some(code)) if code == "not_accepted");
    let id = user.id.clone();
    match foreign.first().map(|candidate| &candidate.identity) {
        _ if !genuine.is_empty() => Ok(genuine),
        Some(other) if *other.key() == user.key => {
            Err(Error::NotAUser { device: id, user: other.user.id.clone() })
        }
        Some(_) => Err(Error::ContactConflict { user: id }),
        None if claims.iter().any(is_refused) => Err(Error::NotAccepted { user: id }),
        None => Err(Error::NoKeyPackage { user: id, relay: user.relay.clone() }),
    }
}
