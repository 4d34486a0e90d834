//! A cluster that nobody administers.

use std::future::ready;

use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    BoxFuture,
    admin::{
        AdminCommand, AdminError, AdminOutcome, BlobPiece, ClockAction, ClusterAdmin,
        ClusterStatus, GroupCopy, GroupCut, MessageNumber, NodeNumber, Resolution, SalvageAction,
        SalvageReport, Stuck,
    },
};

/// It is not formed yet, whatever is asked.
#[derive(Clone, Copy, Debug)]
pub struct NoAdmin;

fn no<T: Send + 'static>() -> BoxFuture<'static, Result<T, AdminError>> {
    Box::pin(ready(Err(AdminError::NotFormed)))
}

impl ClusterAdmin for NoAdmin {
    fn status(&self, _: Instant) -> BoxFuture<'_, Result<ClusterStatus, AdminError>> {
        no()
    }

    fn change(
        &self,
        _: AdminCommand,
        _: Instant,
    ) -> BoxFuture<'_, Result<AdminOutcome, AdminError>> {
        no()
    }

    fn rebalance(&self, _: Instant) -> BoxFuture<'_, Result<(), AdminError>> {
        no()
    }

    fn adjust_clock(&self, _: ClockAction, _: Instant) -> BoxFuture<'_, Result<u64, AdminError>> {
        no()
    }

    fn stuck(&self, _: Instant) -> BoxFuture<'_, Result<Stuck, AdminError>> {
        no()
    }

    fn resolve(
        &self,
        _: Option<MessageNumber>,
        _: Resolution,
        _: Instant,
    ) -> BoxFuture<'_, Result<u64, AdminError>> {
        no()
    }

    fn accept_blob_loss(&self, _: Instant) -> BoxFuture<'_, Result<u64, AdminError>> {
        no()
    }

    fn salvage(
        &self,
        _: NodeNumber,
        _: SalvageAction,
        _: Instant,
    ) -> BoxFuture<'_, Result<SalvageReport, AdminError>> {
        no()
    }

    fn cut(&self, _: Instant) -> BoxFuture<'_, Result<Vec<GroupCut>, AdminError>> {
        no()
    }

    fn copy(&self, _: GroupCut, _: Instant) -> BoxFuture<'_, Result<GroupCopy, AdminError>> {
        no()
    }

    fn piece(&self, _: GroupCopy, _: u64, _: Instant) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        no()
    }

    fn blob(&self, _: BlobPiece, _: Instant) -> BoxFuture<'_, Result<Bytes, AdminError>> {
        no()
    }
}
