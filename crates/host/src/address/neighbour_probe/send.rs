//! Sends the queued probes, and those that later requests will need, on all segments in one wait.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use super::{must_probe_vlan_through_bridge_ports, wait_until_host_link_runs};
use crate::address::probe_segment::{VlanEgressLink, list_egress_links_for_vlan_probe};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::address_probes::{
    EarlyAnswer, ExpectedAddresses, ProbeSegment, ProbeSegmentId,
};
use netpipe_spec::Mac;
use netpipe_sys::arp_probe::{self, PROBE_TIMEOUT, ProbeSourceInterface};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::route::{self, Route};
use netpipe_sys::{process, signal::Interrupt};

/// The maximum number of probe rounds (1.2 s in all). A probe is repeated only if the link has a
/// default router and nothing answers.
const MAX_PROBE_ROUNDS: u32 = 4;

/// The command gives up if probes find more than this many addresses in use.
const MAX_IN_USE_ADDRESSES: usize = 512;

/// A machine that is awake replies across a switch in less than this. Such a short silence alone
/// never shows an address to be free.
const PROMPT_REPLY_TIMEOUT: Duration = Duration::from_millis(5);

/// A larger burst could overflow a socket's buffer, and a lost probe would pass for silence.
const MAX_ADDRESSES_PER_SEGMENT: usize = 128;

/// Each segment takes a thread and a few sockets.
const MAX_SEGMENTS_PER_WAIT: usize = 64;

/// Sends the ARP and neighbour discovery probes in `ctx.probes.scheduled`. Returns whether there
/// were any.
pub fn send_queued_address_probes(ctx: &Context) -> Result<bool> {
    // Discard the probes that were requested but not scheduled. The next planning pass requests
    // again those that it needs.
    ctx.probes.requested.take();
    let scheduled = ctx.probes.scheduled.take();
    if scheduled.is_empty() {
        return Ok(false);
    }

    let mut by_segment: BTreeMap<ProbeSegmentId, SegmentProbe<'_>> = BTreeMap::new();
    for queued in &scheduled {
        let probe = by_segment.entry(queued.segment.id());
        let probe = probe.or_insert_with(|| SegmentProbe::new(ctx, &queued.segment));
        probe.needed.insert(queued.ip);
    }

    let expected = ctx.probes.expected.borrow();
    add_candidate_ips_to_segment_probes(ctx, &expected, &mut by_segment);

    let probes = run_segment_probes_concurrently(ctx, by_segment.into_values())?;
    let silent = Vec::from_iter(probes.iter().flat_map(SegmentProbe::list_ips_without_reply));
    tracing::debug!(?silent, "waited for probes");
    for probe in &probes {
        probe.store_answers(ctx);
    }
    if let Some(first) = scheduled.first() {
        reject_too_many_answers(ctx, &first.segment)?;
    }
    Ok(true)
}

fn add_candidate_ips_to_segment_probes<'a>(
    ctx: &Context,
    expected: &'a [ExpectedAddresses],
    by_segment: &mut BTreeMap<ProbeSegmentId, SegmentProbe<'a>>,
) {
    for addresses in expected {
        let id = addresses.segment.id();
        if let Some(probe) = by_segment.get_mut(&id) {
            probe.expected.push(addresses);
        } else if by_segment.len() < MAX_SEGMENTS_PER_WAIT {
            let mut probe = SegmentProbe::new(ctx, &addresses.segment);
            probe.expected.push(addresses);
            if !probe.list_ips_still_to_probe(0).is_empty() {
                by_segment.insert(id, probe);
            }
        }
    }
}

/// Returns the probes that have finished. One that no request needs yet may fail: the request that
/// does need it repeats it.
fn run_segment_probes_concurrently<'a>(
    ctx: &Context,
    probes: impl Iterator<Item = SegmentProbe<'a>>,
) -> Result<Vec<SegmentProbe<'a>>> {
    let mut netlink = ctx.open_host_netlink()?;
    let routes = route::list_main_table(&mut netlink).unwrap_or_default();
    let mut prepared = Vec::new();
    for probe in probes {
        match ProbeSender::prepare(ctx, &mut netlink, probe.segment, &routes) {
            Ok(sender) => prepared.push((probe, sender)),
            Err(_) if probe.needed.is_empty() => {}
            Err(error) => return Err(error),
        }
    }

    let interrupt = &ctx.interrupt;
    let results: Vec<Result<()>> = std::thread::scope(|scope| {
        let threads = Vec::from_iter(prepared.iter_mut().map(|(probe, sender)| {
            let run = move || probe.run(sender, interrupt);
            std::thread::Builder::new().spawn_scoped(scope, run)
        }));
        let results = threads.into_iter().map(|thread| {
            let thread =
                thread.map_err(|error| Error::failed("cannot start a thread").with_cause(error))?;
            let result = thread.join();
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        results.collect()
    });

    let sockets = prepared.iter_mut().map(|(probe, _)| &mut probe.used_sockets);
    process::close_sockets_in_background(sockets.flat_map(std::mem::take).collect());
    let mut finished = Vec::new();
    for ((probe, _), result) in prepared.into_iter().zip(results) {
        match result {
            Ok(()) => finished.push(probe),
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => return Err(error),
            Err(_) if probe.needed.is_empty() => {}
            // Probing fails without CAP_NET_RAW, for example.
            Err(error) => {
                return Err(error
                    .with_prefix("cannot check whether the addresses are in use")
                    .with_hint("to take them unchecked, pass --no-probe"));
            }
        }
    }
    Ok(finished)
}

/// One segment's part of a wait.
struct SegmentProbe<'a> {
    segment: &'a ProbeSegment,
    /// The addresses that a request is waiting for.
    needed: BTreeSet<IpAddr>,
    expected: Vec<&'a ExpectedAddresses>,
    earlier_answers: BTreeMap<IpAddr, Option<Mac>>,
    answers: BTreeMap<IpAddr, Option<Mac>>,
    used_sockets: Vec<OwnedFd>,
}

impl<'a> SegmentProbe<'a> {
    fn new(ctx: &Context, segment: &'a ProbeSegment) -> Self {
        Self {
            segment,
            needed: BTreeSet::new(),
            expected: Vec::new(),
            earlier_answers: ctx.probes.probed_ip_owners_on_segment(segment.id()),
            answers: BTreeMap::new(),
            used_sockets: Vec::new(),
        }
    }

    /// Lists the addresses that are still to probe, with `spare_count` more of each set of
    /// candidates than its requests take.
    fn list_ips_still_to_probe(&self, spare_count: usize) -> Vec<IpAddr> {
        let answer = |ip: &IpAddr| self.answers.get(ip).or(self.earlier_answers.get(ip));
        let mut ips = self.needed.clone();
        ips.retain(|ip| !self.answers.contains_key(ip));
        for expected in &self.expected {
            let candidates = expected.candidates.iter();
            let possibly_free = candidates.filter(|ip| !matches!(answer(ip), Some(Some(_))));
            for ip in possibly_free.take(expected.count + spare_count) {
                if answer(ip).is_none() && ips.len() < MAX_ADDRESSES_PER_SEGMENT {
                    ips.insert(*ip);
                }
            }
        }
        Vec::from_iter(ips)
    }

    fn run(&mut self, sender: &ProbeSender, interrupt: &Interrupt) -> Result<()> {
        self.skip_promptly_answered_candidates(sender, interrupt)?;
        let ips = self.list_ips_still_to_probe(0);
        if ips.is_empty() {
            return Ok(());
        }

        // The router is known to exist, so its reply proves that probes get through. If nothing
        // answers, the probe is repeated, since a switch takes a while to enable a port.
        let router = match sender {
            ProbeSender::Link { router, .. } => *router,
            ProbeSender::Vlan(_) => None,
        };
        let probed_ips = Vec::from_iter(ips.iter().copied().chain(router));
        for _ in 0..MAX_PROBE_ROUNDS {
            let has_replies = self.ask(sender, &probed_ips, PROBE_TIMEOUT, interrupt)?;
            if has_replies || router.is_none() {
                break;
            }
        }
        for ip in ips {
            self.answers.entry(ip).or_insert(None);
        }
        Ok(())
    }

    /// Finds the candidates whose owners reply at once, so that the one long wait is spent on enough
    /// free addresses. The more are in use, the more are asked at a time.
    fn skip_promptly_answered_candidates(
        &mut self,
        sender: &ProbeSender,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let mut expected = self.expected.iter();
        if !expected.any(|addresses| addresses.candidates.len() > addresses.count) {
            return Ok(());
        }

        loop {
            let ips = self.list_ips_still_to_probe(self.answers.len());
            if ips.is_empty() || !self.ask(sender, &ips, PROMPT_REPLY_TIMEOUT, interrupt)? {
                return Ok(());
            }
        }
    }

    /// Probes `ips`, notes their owners, and returns whether there are any.
    fn ask(
        &mut self,
        sender: &ProbeSender,
        ips: &[IpAddr],
        timeout: Duration,
        interrupt: &Interrupt,
    ) -> Result<bool> {
        let replies = match sender {
            ProbeSender::Link { source, .. } => {
                arp_probe::probe_ips_in_use_with_timeout(timeout, *source, ips, interrupt)?
            }
            ProbeSender::Vlan(outlets) => {
                let egresses = outlets.iter().map(|outlet| outlet.as_probe_egress(self.segment));
                let egresses = Vec::from_iter(egresses);
                arp_probe::probe_addresses_in_vlan(timeout, &egresses, ips, interrupt)?
            }
        };
        self.used_sockets.extend(replies.used_sockets);
        for (ip, mac) in replies.responders.iter().zip(replies.macs) {
            self.answers.insert(*ip, Some(mac));
        }
        Ok(!replies.responders.is_empty())
    }

    fn list_ips_without_reply(&self) -> Vec<IpAddr> {
        let silent = self.answers.iter().filter(|(_, owner)| owner.is_none());
        silent.map(|(ip, _)| *ip).collect()
    }

    fn store_answers(&self, ctx: &Context) {
        let time = Instant::now();
        for (ip, &owner) in &self.answers {
            let key = (self.segment.id(), *ip);
            if self.needed.contains(ip) {
                ctx.probes.answers.borrow_mut().insert(key, owner);
            } else {
                let answer = EarlyAnswer { owner, time };
                ctx.probes.early_answers.borrow_mut().insert(key, answer);
            }
        }
    }
}

/// Where a segment's probes leave the host.
enum ProbeSender {
    Link {
        source: ProbeSourceInterface,
        /// The gateway of the host's default route over the link.
        router: Option<IpAddr>,
    },
    Vlan(Vec<VlanEgressLink>),
}

impl ProbeSender {
    fn prepare(
        ctx: &Context,
        netlink: &mut NetlinkSocket,
        segment: &ProbeSegment,
        routes: &[Route],
    ) -> Result<Self> {
        let link = &segment.link;
        if !must_probe_vlan_through_bridge_ports(segment) {
            wait_until_host_link_runs(ctx, netlink, &link.name.parse()?)?;
        }
        let (None, Some(mac)) = (segment.vlan, link.mac) else {
            return list_egress_links_for_vlan_probe(ctx, segment).map(Self::Vlan);
        };

        let mut routes = routes.iter();
        let default_route = routes.find(|route| route.link == link.index && route.is_default());
        Ok(Self::Link {
            source: ProbeSourceInterface::new(link.index, mac),
            router: default_route.and_then(|route| route.gateway),
        })
    }
}

/// Fails if so many addresses are in use that one machine probably answers for all of them.
fn reject_too_many_answers(ctx: &Context, segment: &ProbeSegment) -> Result<()> {
    let used_count = ctx.probes.addresses_in_use().len();
    if used_count <= MAX_IN_USE_ADDRESSES {
        return Ok(());
    }

    Err(Error::conflict(format!(
        "neighbours on `{}` reply for all {used_count} unregistered addresses that were probed",
        segment.link.name
    ))
    .with_hint("a router may answer for others (proxy ARP): specify an address, or --no-probe"))
}
