//! The decisions of a DHCPv4 client that has a lease (RFC 2131 section 4.4.5). From T1 it asks the
//! lease's server, and from T2 any server, until the lease expires. No I/O: the caller passes the
//! time and the replies, and does what `next_step` says.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::acquisition::RETRY_DELAY;
use super::lease::{Dhcp4Binding, Dhcp4Lease};
use super::message::{Answer, ClientMessage, Purpose, ServerReply};

/// The least time between two requests in one phase of a lease, unless the lease is overdue.
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RenewalStep {
    Send { message: ClientMessage, destination: Ipv4Addr },
    ListenUntil(Duration),
    Expire,
}

pub(super) enum RenewalReply {
    Ack(Dhcp4Lease),
    Nak,
}

/// All times are readings of one clock.
pub(super) struct RenewalSchedule {
    binding: Dhcp4Binding,
    xid: u32,
    renew_at: Duration,
    rebind_at: Duration,
    expires_at: Duration,
    send_at: Duration,
    /// For a lease that was already past T2 when its schedule was created. The delay starts short
    /// and doubles, so that a server that has lost its leases learns of this one soon after restarting.
    overdue_delay: Option<Duration>,
}

impl RenewalSchedule {
    pub(super) fn new(binding: &Dhcp4Binding, xid: u32, now: Duration) -> Self {
        let after = |seconds: u32| now + Duration::from_secs(seconds.into());
        let (renew, rebind, expiry) = binding.remaining_secs;
        Self {
            binding: *binding,
            xid,
            renew_at: after(renew),
            rebind_at: after(rebind),
            expires_at: after(expiry),
            send_at: after(renew),
            overdue_delay: (rebind == 0).then_some(RETRY_DELAY),
        }
    }

    pub(super) const fn address(&self) -> Ipv4Addr {
        self.binding.address
    }

    pub(super) fn next_step(&mut self, now: Duration) -> RenewalStep {
        if now >= self.expires_at {
            return RenewalStep::Expire;
        }
        if now < self.send_at {
            return RenewalStep::ListenUntil(self.send_at.min(self.expires_at));
        }

        let (destination, phase_end) = if now < self.rebind_at {
            (self.binding.server, self.rebind_at)
        } else {
            (Ipv4Addr::BROADCAST, self.expires_at)
        };
        let usual_delay = MIN_RETRANSMIT_INTERVAL.max(phase_end.saturating_sub(now) / 2);
        self.send_at = phase_end.min(now + self.overdue_delay.unwrap_or(usual_delay));
        if let Some(delay) = &mut self.overdue_delay {
            *delay = MIN_RETRANSMIT_INTERVAL.min(*delay * 2);
        }

        let elapsed = now.saturating_sub(self.renew_at);
        let message = ClientMessage {
            purpose: Purpose::Extend { address: self.binding.address },
            xid: self.xid,
            secs: elapsed.as_secs().try_into().unwrap_or(u16::MAX),
        };
        RenewalStep::Send { message, destination }
    }

    /// Returns `None` for a reply that leaves the lease as it is.
    pub(super) fn receive(&self, reply: ServerReply) -> Option<RenewalReply> {
        if reply.xid != self.xid {
            return None;
        }
        match reply.answer {
            Answer::Ack(lease) if !lease.mask.is_unspecified() => Some(RenewalReply::Ack(lease)),
            Answer::Nak { .. } => Some(RenewalReply::Nak),
            Answer::Ack(_) | Answer::Offer(_) | Answer::Unusable(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::{Dhcp4Binding, RenewalSchedule, RenewalStep};

    const SERVER: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
    const ANY: Ipv4Addr = Ipv4Addr::BROADCAST;

    /// Returns the second and the destination of each request, if nobody answers.
    fn list_requests(remaining_secs: (u32, u32, u32)) -> Vec<(u64, Ipv4Addr)> {
        let binding =
            Dhcp4Binding { address: Ipv4Addr::new(10, 9, 0, 70), server: SERVER, remaining_secs };
        let mut now = Duration::ZERO;
        let mut schedule = RenewalSchedule::new(&binding, 7, now);
        let mut requests = Vec::new();
        loop {
            match schedule.next_step(now) {
                RenewalStep::Send { destination, .. } => {
                    requests.push((now.as_secs(), destination));
                }
                RenewalStep::ListenUntil(time) => now = time,
                RenewalStep::Expire => break,
            }
        }
        assert_eq!(now.as_secs(), u64::from(remaining_secs.2));
        requests
    }

    #[test]
    fn each_request_waits_half_of_its_phase_and_at_least_a_minute() {
        let renewals = [400, 550, 625, 685].map(|second| (second, SERVER));
        let rebindings = [700, 760].map(|second| (second, ANY));
        assert_eq!(list_requests((400, 700, 800)), [&renewals[..], &rebindings].concat());
    }

    #[test]
    fn an_overdue_lease_is_rebound_at_short_intervals() {
        let seconds = [0, 3, 9, 21, 45, 93, 153];
        assert_eq!(list_requests((0, 0, 200)), seconds.map(|second| (second, ANY)));
    }
}
