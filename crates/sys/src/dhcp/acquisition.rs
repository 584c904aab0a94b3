//! The decisions of a DHCPv4 client that has no lease (RFC 2131 sections 4.4.1 and 4.4.2). No I/O:
//! the caller passes the time, the replies and random numbers, and does what `next_step` says.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::lease::Dhcp4Lease;
use super::message::{Answer, ClientMessage, Purpose, ServerReply};

/// How long to wait for a server to confirm the previous address, before requesting any address.
const INIT_REBOOT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a client with a valid lease waits for any reply from a server. After a third of this
/// time, the client asks for any address instead of its previous one. A server that has lost its
/// leases may answer only such a request, and only after a 3 s ping check.
pub const SERVER_SILENCE_TIMEOUT: Duration = Duration::from_secs(6);

/// How long to wait for a server to confirm its offer, before starting again.
const SELECTING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client waits before retrying after a NAK or a send failure. The delay matches
/// udhcpc's, and keeps a server from forcing the client into a busy loop.
pub const RETRY_DELAY: Duration = Duration::from_secs(3);

/// RFC 2131 section 4.1 leaves this to the network, and has 4 s as an example for 10 Mbit/s. A link
/// that has only just come up may lose the first message.
const FIRST_RETRANSMIT_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRANSMIT_DELAY: Duration = Duration::from_secs(64);

#[derive(Clone, Copy)]
pub(super) struct LeaseRequest {
    pub(super) previous_address: Option<Ipv4Addr>,
    pub(super) timeout: Duration,
    /// Whether to give up, without an error, if no server replies within `SERVER_SILENCE_TIMEOUT`.
    pub(super) stop_on_silence: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum AcquisitionStep {
    Broadcast(ClientMessage),
    ListenUntil(Duration),
    StopAfterSilence,
    /// The time is over. `last_problem` is `None` if no server has replied.
    Fail {
        last_problem: Option<String>,
    },
}

/// All times are readings of one clock.
pub(super) struct Acquisition {
    request: LeaseRequest,
    started_at: Duration,
    /// What is sent until it is answered.
    message: ClientMessage,
    send_at: Duration,
    retransmit_delay: Duration,
    /// When to give up on the address in `message`, and ask for any.
    restart_at: Option<Duration>,
    was_refused: bool,
    /// Why the latest reply has not led to a lease.
    last_problem: Option<String>,
}

impl Acquisition {
    /// The first message is due at once. RFC 2131 section 4.4.1 advises a random pause for machines
    /// that are switched on together; here it would delay every container's start.
    pub(super) fn new(request: LeaseRequest, xid: u32, now: Duration) -> Self {
        let purpose = match request.previous_address {
            Some(address) => Purpose::Reboot { address },
            None => Purpose::Discover,
        };
        let reboot_timeout =
            if request.stop_on_silence { SERVER_SILENCE_TIMEOUT / 3 } else { INIT_REBOOT_TIMEOUT };
        Self {
            request,
            started_at: now,
            message: ClientMessage { purpose, xid, secs: 0 },
            send_at: now,
            retransmit_delay: FIRST_RETRANSMIT_DELAY,
            restart_at: request.previous_address.map(|_| now + reboot_timeout),
            was_refused: false,
            last_problem: None,
        }
    }

    pub(super) fn next_step(&mut self, now: Duration, random: u32) -> AcquisitionStep {
        if now >= self.deadline() {
            if self.may_give_up_if_no_server_replies() {
                return AcquisitionStep::StopAfterSilence;
            }
            let last_problem = self.last_problem.clone();
            return AcquisitionStep::Fail { last_problem };
        }

        if self.restart_at.is_some_and(|time| now >= time) {
            self.restart(now);
        }
        if now < self.send_at {
            let wake_at = self.deadline().min(self.send_at);
            return AcquisitionStep::ListenUntil(wake_at.min(self.restart_at.unwrap_or(wake_at)));
        }

        self.send_at = now + add_jitter(self.retransmit_delay, random);
        self.retransmit_delay = MAX_RETRANSMIT_DELAY.min(self.retransmit_delay * 2);
        // A request repeats the `secs` of the discovery, so that relays take it to the same servers
        // (RFC 2131 section 3.1).
        if !matches!(self.message.purpose, Purpose::Select { .. }) {
            let elapsed = now.saturating_sub(self.started_at);
            self.message.secs = elapsed.as_secs().try_into().unwrap_or(u16::MAX);
        }
        AcquisitionStep::Broadcast(self.message)
    }

    /// Returns the lease if the reply grants one.
    pub(super) fn receive(&mut self, reply: ServerReply, now: Duration) -> Option<Dhcp4Lease> {
        const REFUSED: &str = "it refused the address";

        if reply.xid != self.message.xid {
            return None;
        }

        let problem = match (reply.answer, self.message.purpose) {
            (Answer::Offer(offer), Purpose::Discover) => {
                let address = offer.address;
                let server = offer.server;
                self.begin(Purpose::Select { address, server }, now);
                self.restart_at = Some(now + SELECTING_TIMEOUT);
                format!("server {server} offered {address}, and did not confirm it")
            }
            (Answer::Offer(_), _) => return None,
            (Answer::Ack(lease), Purpose::Discover) => {
                let address = lease.address;
                let server = lease.server;
                format!("server {server} gave {address} without offering it")
            }
            (Answer::Ack(lease), Purpose::Select { address, server })
                if lease.server != server && lease.address != address =>
            {
                format!("server {} answered a request to {server}", lease.server)
            }
            (Answer::Ack(lease), _) => return Some(lease),
            // Some servers refuse requests that are meant for another one.
            (Answer::Nak { server: Some(id) }, Purpose::Select { server, .. }) if id != server => {
                return None;
            }
            // Another server may still make an offer in this transaction.
            (Answer::Nak { .. }, Purpose::Discover) => {
                self.send_at = self.send_at.max(now + RETRY_DELAY);
                REFUSED.into()
            }
            (Answer::Nak { .. }, _) => {
                // One refusal is normal, when the previous address is no longer valid.
                self.restart(if self.was_refused { now + RETRY_DELAY } else { now });
                self.was_refused = true;
                REFUSED.into()
            }
            (Answer::Unusable(problem), _) => problem,
        };
        self.last_problem = Some(problem);
        None
    }

    /// Any reply, even an unusable one, shows that a server is there and is worth waiting for.
    fn may_give_up_if_no_server_replies(&self) -> bool {
        self.request.stop_on_silence && self.last_problem.is_none()
    }

    fn deadline(&self) -> Duration {
        if self.may_give_up_if_no_server_replies() {
            return self.started_at + self.request.timeout.min(SERVER_SILENCE_TIMEOUT);
        }
        self.started_at + self.request.timeout
    }

    /// Asks for any address, in a new transaction, so that late replies to the old one do not count.
    fn restart(&mut self, send_at: Duration) {
        self.message.xid = self.message.xid.wrapping_add(1);
        self.restart_at = None;
        self.begin(Purpose::Discover, send_at);
    }

    fn begin(&mut self, purpose: Purpose, send_at: Duration) {
        self.message.purpose = purpose;
        self.send_at = send_at;
        self.retransmit_delay = FIRST_RETRANSMIT_DELAY;
    }
}

/// Moves a delay by up to a quarter of it, and at most by a second (RFC 2131 section 4.1).
fn add_jitter(delay: Duration, random: u32) -> Duration {
    let spread = Duration::from_secs(1).min(delay / 4);
    delay - spread + spread * 2 * random / u32::MAX
}

#[cfg(test)]
mod tests;
