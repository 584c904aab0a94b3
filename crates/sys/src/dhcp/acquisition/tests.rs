//! Runs the client against scripted servers, on a clock that jumps.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::super::lease::Dhcp4Lease;
use super::super::message::{Answer, ClientMessage, Purpose, ServerReply};
use super::{Acquisition, AcquisitionStep, LeaseRequest, add_jitter};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 70);
const SERVER: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);
const OTHER_SERVER: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 2);

const DISCOVER: Purpose = Purpose::Discover;
const REBOOT: Purpose = Purpose::Reboot { address: ADDRESS };
const SELECT: Purpose = Purpose::Select { address: ADDRESS, server: SERVER };

fn lease_from(server: Ipv4Addr) -> Dhcp4Lease {
    Dhcp4Lease {
        address: ADDRESS,
        mask: Ipv4Addr::new(255, 255, 255, 0),
        server,
        seconds: 60,
        renew: 30,
        rebind: 52,
        routers: Vec::new(),
        routes: None,
        mtu: None,
        dns: Vec::new(),
        search: Vec::new(),
        domain: None,
    }
}

fn request_for(timeout_secs: u64, previous_address: Option<Ipv4Addr>) -> LeaseRequest {
    LeaseRequest {
        previous_address,
        timeout: Duration::from_secs(timeout_secs),
        stop_on_silence: false,
    }
}

fn nak_from(server: Ipv4Addr) -> Answer {
    let server = Some(server);
    Answer::Nak { server }
}

fn grant(message: ClientMessage) -> Vec<Answer> {
    match message.purpose {
        DISCOVER => vec![Answer::Offer(lease_from(SERVER))],
        _ => vec![Answer::Ack(lease_from(SERVER))],
    }
}

struct Run {
    /// The second in which each message has left.
    sent: Vec<(u64, Purpose)>,
    ended_at: u64,
    outcome: Result<Dhcp4Lease, AcquisitionStep>,
}

fn run(request: LeaseRequest, mut answer: impl FnMut(ClientMessage) -> Vec<Answer>) -> Run {
    // This number makes each delay a nanosecond longer at most.
    let middle = u32::MAX / 2 + 1;
    let mut now = Duration::ZERO;
    let mut acquisition = Acquisition::new(request, 7, now);
    let mut sent = Vec::new();
    let outcome = 'exchange: loop {
        match acquisition.next_step(now, middle) {
            AcquisitionStep::Broadcast(message) => {
                sent.push((now.as_secs(), message.purpose));
                for answer in answer(message) {
                    let xid = message.xid;
                    if let Some(lease) = acquisition.receive(ServerReply { xid, answer }, now) {
                        break 'exchange Ok(lease);
                    }
                }
            }
            AcquisitionStep::ListenUntil(time) => {
                assert!(time > now);
                now = time;
            }
            end => break Err(end),
        }
    };
    Run { sent, ended_at: now.as_secs(), outcome }
}

#[test]
fn a_lease_takes_two_messages_and_no_wait() {
    let run = run(request_for(30, None), grant);
    assert_eq!(run.sent, [(0, DISCOVER), (0, SELECT)]);
    assert_eq!(run.outcome, Ok(lease_from(SERVER)));
}

#[test]
fn retransmissions_double_up_to_64_seconds() {
    let run = run(request_for(200, None), |_| Vec::new());
    assert_eq!(run.sent, [0, 1, 3, 7, 15, 31, 63, 127, 191].map(|second| (second, DISCOVER)));
    let failure = AcquisitionStep::Fail { last_problem: None };
    assert_eq!((run.ended_at, run.outcome), (200, Err(failure)));

    let extremes = |secs| [0, u32::MAX].map(|random| add_jitter(Duration::from_secs(secs), random));
    assert_eq!(extremes(1), [750, 1250].map(Duration::from_millis));
    assert_eq!(extremes(64), [63, 65].map(Duration::from_secs));
}

#[test]
fn an_unconfirmed_offer_is_left_and_its_request_keeps_secs_and_xid() {
    let mut headers = Vec::new();
    let run = run(request_for(9, None), |message| {
        headers.push((message.xid, message.secs));
        if headers.len() == 3 {
            return grant(message);
        }
        Vec::new()
    });
    assert_eq!(run.sent[3..], [(3, SELECT), (4, SELECT), (6, SELECT), (8, DISCOVER)]);
    assert_eq!(headers[2..], [(7, 3), (7, 3), (7, 3), (7, 3), (8, 8)]);
    let last_problem = Some("server 10.9.0.1 offered 10.9.0.70, and did not confirm it".into());
    assert_eq!(run.outcome, Err(AcquisitionStep::Fail { last_problem }));
}

#[test]
fn a_previous_address_is_confirmed_or_given_up() {
    let request = request_for(30, Some(ADDRESS));
    assert_eq!(run(request, grant).sent, [(0, REBOOT)]);

    let ignored = run(request, |message| match message.purpose {
        REBOOT => Vec::new(),
        _ => grant(message),
    });
    assert_eq!(ignored.sent[2..], [(3, REBOOT), (4, DISCOVER), (4, SELECT)]);
}

#[test]
fn only_the_first_refusal_is_retried_at_once() {
    let run = run(request_for(5, Some(ADDRESS)), |message| match message.purpose {
        DISCOVER => grant(message),
        _ => vec![nak_from(SERVER)],
    });
    assert_eq!(run.sent, [(0, REBOOT), (0, DISCOVER), (0, SELECT), (3, DISCOVER), (3, SELECT)]);
}

#[test]
fn a_second_server_does_not_disturb_the_choice() {
    let run = run(request_for(30, None), |message| match message.purpose {
        DISCOVER => [SERVER, OTHER_SERVER].map(lease_from).map(Answer::Offer).into(),
        _ => vec![nak_from(OTHER_SERVER), Answer::Ack(lease_from(SERVER))],
    });
    assert_eq!(run.sent, [(0, DISCOVER), (0, SELECT)]);
    assert_eq!(run.outcome, Ok(lease_from(SERVER)));
}

#[test]
fn only_complete_silence_lets_the_client_keep_its_lease() {
    let request = LeaseRequest { stop_on_silence: true, ..request_for(30, Some(ADDRESS)) };
    let silent = run(request, |_| Vec::new());
    assert_eq!(silent.sent[..3], [(0, REBOOT), (1, REBOOT), (2, DISCOVER)]);
    assert_eq!((silent.ended_at, silent.outcome), (6, Err(AcquisitionStep::StopAfterSilence)));

    let refused = run(request, |_| vec![nak_from(SERVER)]);
    let last_problem = Some("it refused the address".into());
    assert_eq!(refused.outcome, Err(AcquisitionStep::Fail { last_problem }));
    assert_eq!(refused.sent[..3], [(0, REBOOT), (0, DISCOVER), (3, DISCOVER)]);
    assert_eq!(refused.ended_at, 30);
}

#[test]
fn only_the_chosen_server_grants_the_lease() {
    let run = run(request_for(30, None), |message| match message.purpose {
        DISCOVER => grant(message),
        _ => {
            let mut other = lease_from(OTHER_SERVER);
            other.address = Ipv4Addr::new(10, 9, 0, 99);
            vec![Answer::Ack(other), Answer::Ack(lease_from(SERVER))]
        }
    });
    assert_eq!(run.outcome, Ok(lease_from(SERVER)));
}
