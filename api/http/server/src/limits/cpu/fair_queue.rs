//! A queue that returns the items of the lightest accounts first.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
};

use super::account::{Account, Resource};

/// Items that wait for CPU time. Each item belongs to a connection, so the connection limits bound
/// the queue. Operations take logarithmic time.
pub(crate) struct FairQueue<T> {
    resource: Resource,
    /// The accounts that have a waiting item in their subtree, by id.
    branches: HashMap<u64, Branch<T>>,
}

struct Branch<T> {
    items: VecDeque<T>,
    /// The children with waiting items, by their position when they were inserted, and their id.
    children: BTreeMap<(u64, u64), Arc<Account>>,
}

impl<T> FairQueue<T> {
    pub(crate) fn new(resource: Resource) -> Self {
        Self { resource, branches: HashMap::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.branches.is_empty()
    }

    pub(crate) fn push(&mut self, account: &Arc<Account>, item: T) {
        self.branch(account).items.push_back(item);
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_below(0)
    }

    fn branch(&mut self, account: &Arc<Account>) -> &mut Branch<T> {
        if !self.branches.contains_key(&account.id) {
            self.link_to_parent(account);
        }
        let empty = || Branch { items: VecDeque::new(), children: BTreeMap::new() };
        self.branches.entry(account.id).or_insert_with(empty)
    }

    fn link_to_parent(&mut self, account: &Arc<Account>) {
        let Some(parent) = &account.parent else { return };
        account.start_waiting(self.resource);
        let key = (account.position(self.resource), account.id);
        self.branch(parent).children.insert(key, Arc::clone(account));
    }

    fn pop_below(&mut self, id: u64) -> Option<T> {
        let branch = self.branches.get_mut(&id)?;
        let mut item = branch.items.pop_front();
        if item.is_none() {
            let child = branch.pop_lightest_child(self.resource)?;
            child.finish_waiting(self.resource);
            item = self.pop_below(child.id);
            if self.branches.contains_key(&child.id) {
                self.link_to_parent(&child);
            }
        }
        let Branch { items, children } = &self.branches[&id];
        if items.is_empty() && children.is_empty() {
            self.branches.remove(&id);
        }
        item
    }
}

impl<T> Branch<T> {
    fn pop_lightest_child(&mut self, resource: Resource) -> Option<Arc<Account>> {
        // Charging takes no lock, so a child may have advanced since it was inserted.
        for _ in 0..self.children.len() {
            let ((inserted_at, id), child) = self.children.pop_first()?;
            let position = child.position(resource);
            if position <= inserted_at {
                return Some(child);
            }
            self.children.insert((position, id), child);
        }
        self.children.pop_first().map(|(_, child)| child)
    }
}
