//! Hands connections over from a draining node to another node, using resume tickets.

use heliograph_cluster_api::{Feature, Principal, RelayError, ResumeHint, ResumeTicket};
use tokio::time::Instant;

use super::tickets::{self, Bearer, TICKET_TTL};
use crate::{metrics, relay::handle::RelayHandle};

impl RelayHandle {
    /// Returns the URL of another serving node and a resume ticket for that node.
    ///
    /// A ticket is valid on only one node. Returns `None` if the target has no URL or shares this
    /// node's URL, as it does behind a load balancer.
    pub(crate) fn issue_resume_hint(&self, principal: &Principal) -> Option<ResumeHint> {
        let topology = self.router.topology().ok()?;
        let target = self.context.membership.peer_table.next_redirect_target(Instant::now())?;
        let url = target
            .url
            .clone()
            .filter(|url| Some(url) != self.context.process.config.client_url.as_ref())?;
        let mut nonce = [0; 16];
        self.context.process.env.entropy.fill(&mut nonce);
        let bearer = Bearer { device: principal.device.clone(), key_id: principal.key_id };
        let ticket = tickets::issue(&topology.settings.secret_key, &target, &bearer, nonce);
        ::metrics::counter!(metrics::TICKETS_ISSUED_TOTAL).increment(1);
        Some(ResumeHint { url, ticket, expires_in: TICKET_TTL })
    }

    pub(crate) fn authenticate_ticket(
        &self,
        ticket: &ResumeTicket,
    ) -> Result<Principal, RelayError> {
        let topology = self.router.topology()?;
        let secret_key = &topology.settings.secret_key;
        let bearer = self.tickets.redeem(secret_key, ticket, self.context.process.uptime_ms());
        let outcome = if bearer.is_some() { "accepted" } else { "rejected" };
        ::metrics::counter!(metrics::TICKETS_TOTAL, "outcome" => outcome).increment(1);
        let Bearer { device, key_id } = bearer.ok_or(RelayError::Unauthenticated)?;
        // A ticket does not carry the registration time, so the device counts as established until
        // it reconnects. Contacts are auto-approved until the subscription reports the device's
        // actual policy.
        let auto_approves_contacts = topology.has_feature(Feature::SenderControls);
        Ok(Principal { device, key_id, registered_ms: 0, auto_approves_contacts })
    }

    pub(crate) async fn confirm_key(
        &self,
        principal: Principal,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&principal.device);
        let record = self.find_key(mailbox.slot(), principal.key_id, deadline).await?;
        if record.device == principal.device { Ok(()) } else { Err(RelayError::Unauthenticated) }
    }
}
