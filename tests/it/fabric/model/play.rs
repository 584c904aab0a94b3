//! Runs the model's steps on the hosts, and checks the observations with the rules in `judge`.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::judge::{
    self, ContainerTag, RECOVERY_RULE, RuleViolation, STATUS_EXIT_CODE_RULE, Verdict,
};
use super::state::{ModelCommandOutcome, ModelState, PowerState};
use super::step::{
    ContainerNumber, HostAction, KillTrigger, ModelAction, ModelNetwork, ModelPlan, ModelStep,
    SignalTarget,
};
use super::world::SimulatedFabric;
use super::{lists, services};
use crate::support::RunOutput;

/// A fabric must be healthy this long after its last fault has ended. docs/design/testing.md states
/// both times.
const HEALING: Duration = Duration::from_secs(120);

/// A healthy fabric must block a host this long after its removal.
const REVOCATION: Duration = Duration::from_secs(20);

/// A command that takes longer counts as hung.
const LONGEST: Duration = Duration::from_secs(150);

/// The minimum pause between two checks of a fabric that is not healthy yet.
const PAUSE: Duration = Duration::from_millis(300);

/// A run that has broken a rule.
pub struct ModelRunFailure {
    pub broken: RuleViolation,
    /// The number of steps up to the violation.
    pub length: usize,
    /// Each step with its commands and their output.
    pub story: String,
    /// The machines' logs, and what they say of the fabric.
    pub report: String,
}

struct Player {
    world: SimulatedFabric,
    state: ModelState,
    story: Vec<String>,
    began: Instant,
    end: Option<Instant>,
    judges_lookups: bool,
}

/// A run with an `end` is an attempt to shrink: it prints no steps, and counts as passed once that time has come.
pub fn run_plan(
    plan: &ModelPlan,
    program: &str,
    end: Option<Instant>,
) -> Result<(), ModelRunFailure> {
    let world = SimulatedFabric::new(plan.store, plan.hosts, program);
    let mut player = Player {
        // That release has no `tasks.NAME`, so it would break this rule before any other.
        judges_lookups: !world.scene.netpipe(1, "--version").out.contains(" 0.3."),
        world,
        state: ModelState::new(plan.store, plan.hosts),
        story: Vec::new(),
        began: Instant::now(),
        end,
    };
    for (nth, step) in plan.steps.iter().enumerate() {
        if !player.state.is_action_possible(step.action) {
            player.tell(format!("({step}: passed over)"));
            continue;
        }
        player.tell(step);
        let verdict = player.step(*step);
        if player.is_over() {
            return Ok(());
        }
        verdict.map_err(|broken| ModelRunFailure {
            broken,
            length: nth + 1,
            story: player.story.join("\n"),
            report: player.report(),
        })?;
    }
    let [own, public] = player.world.lookups.response_counts();
    player.tell(format!("the end, after {own} answers and {public} public ones"));
    assert!(own < 500 || public > 0, "public names do not resolve");
    Ok(())
}

impl Player {
    fn tell(&mut self, text: impl Display) {
        let text = format!("{:6.1} {text}", self.began.elapsed().as_secs_f32());
        if self.end.is_none() {
            eprintln!("{text}");
        }
        self.story.push(text);
    }

    fn is_over(&self) -> bool {
        self.end.is_some_and(|end| Instant::now() >= end)
    }

    fn report(&self) -> String {
        let all = self.state.members().into_iter();
        let all = all.filter(|host| self.world.power_state(*host) != PowerState::Off);
        let members = self.managers().into_iter().take(1);
        let members = members.map(|host| (host, "kv member list"));
        let asked = members.chain(all.map(|host| (host, "fabric status")));
        let told = asked.map(|(host, line)| {
            let run = self.world.scene.netpipe(host, line);
            format!("--- h{host}# {line}\n{}{}", run.out, run.err)
        });
        self.world.log_tails() + &String::from_iter(told)
    }

    fn step(&mut self, step: ModelStep) -> Verdict {
        match step.action {
            ModelAction::Move(host, name) => self.moves(name, host, step.kill),
            ModelAction::On(HostAction::Remove | HostAction::Expel, host) => {
                self.removes(host, step)
            }
            ModelAction::On(
                verb @ (HostAction::Recover | HostAction::Restore | HostAction::Rebuild),
                host,
            ) => self.survives(verb, host, step.kill),
            ModelAction::On(HostAction::Status, host) => self.compares_status(host),
            ModelAction::Strike(host, signal, process) => self.strikes(host, signal, process),
            ModelAction::Heal => self.heals(),
            _ => self.act(step).map(drop),
        }
    }

    /// Runs one step, and checks the packets that have arrived meanwhile.
    fn act(
        &mut self,
        ModelStep { action, kill }: ModelStep,
    ) -> Result<ModelCommandOutcome, RuleViolation> {
        self.always()?;
        self.doubts_names(action);
        let ended = match action {
            ModelAction::On(verb, host) => self.on(verb, host, kill),
            ModelAction::StopEtcd => {
                self.world.stop_etcd();
                ModelCommandOutcome::Done
            }
            _ => self.work(action, kill),
        };
        judge::check_removed_host_attach(&self.state, action, ended)?;
        self.state.record_step_result(action, ended, &self.world.refresh_probe_addresses());
        if let ModelAction::Attach(_, name, ..) | ModelAction::Detach(name) = action
            && !self.state.guests.contains_key(&name)
        {
            self.world.remove_container(name);
        }
        self.always().map(|()| ended)
    }

    fn always(&self) -> Verdict {
        if self.judges_lookups {
            self.world.lookups.take_verdict()?;
        }
        judge::check_invariants(&self.state, &self.world.beacons.take_arrivals())
    }

    /// Suspends the checks of names that an action may legitimately change, until the next healing.
    fn doubts_names(&self, action: ModelAction) {
        use HostAction::{
            Backup, Boot, Crash, CutStore, CutTunnel, Drain, Freeze, Image, UndoDrain,
        };
        match action {
            ModelAction::Detach(name) => self.world.lookups.clear_expected_address(name),
            ModelAction::On(Backup | Image | Drain | UndoDrain, _)
            | ModelAction::On(Boot | Crash | Freeze | CutStore | CutTunnel, _) => {}
            ModelAction::On(..) => self.world.lookups.set_expected_addresses([]),
            _ => {}
        }
    }

    /// Signals a process. The next healing checks that it was replaced.
    fn strikes(&mut self, host: usize, signal: Signal, process: SignalTarget) -> Verdict {
        let struck = self.world.signal_processes(host, process, signal);
        self.tell(format!("    {signal} for {struck:?}"));
        self.within(HEALING, |player| {
            player.always()?;
            let mut left = player.world.scene.host_pids(host);
            left.retain(|pid| struck.contains(pid));
            let left = left.iter().map(|pid| format!("h{host} still has {pid}"));
            Ok(judge::require_no_violations(judge::PROCESS_ENDS_RULE, left))
        })
    }

    fn work(&mut self, action: ModelAction, kill: Option<KillTrigger>) -> ModelCommandOutcome {
        let (host, line) = match action {
            ModelAction::AddNetwork(host, network @ ModelNetwork { tenant, number }) => {
                let subnets = format!("--subnet 10.{number}.0.0/28 --subnet fd00:10:{number}::/64");
                let kind = if number == 2 { " --layer2" } else { "" };
                let line = format!("network add {network} --tenant {tenant} {subnets}{kind}");
                (host, line + &lists::format_network_options(network))
            }
            ModelAction::DelNetwork(host, network) => (host, format!("network del {network}")),
            ModelAction::DelTenant(host, tenant) => (host, format!("tenant del {tenant}")),
            ModelAction::Attach(host, name, network @ ModelNetwork { tenant, number }, last) => {
                self.world.start_container(ContainerTag { name, tenant, host });
                let given =
                    last.map(|it| format!("10.{number}.0.{it}/28,fd00:10:{number}::{it}/64"));
                let addresses = given.unwrap_or("auto".into());
                let line = format!("attach netns:c{name} net:{network} {addresses}");
                let line = line + &lists::format_attach_options(name, network);
                (host, line + &services::format_attach_options(name, network))
            }
            ModelAction::Detach(name) => {
                let host = self.state.guests[&name].host;
                (host, format!("detach netns:c{name}"))
            }
            _ => unreachable!("{action:?} is no command about tenants"),
        };
        ended(&self.run(host, &line, kill))
    }

    fn on(
        &mut self,
        verb: HostAction,
        host: usize,
        kill: Option<KillTrigger>,
    ) -> ModelCommandOutcome {
        let backup = self.world.backup_path();
        let run = match verb {
            HostAction::Join => {
                let token = self.manages(host, "fabric token", None);
                let token = token.filter(|run| run.code() == Some(0));
                token.map(|it| self.run(host, &format!("fabric join {}", it.out.trim()), kill))
            }
            // The beacons keep the backends' connections open for ever.
            HostAction::Leave => Some(self.run(host, "fabric leave --timeout 0", kill)),
            HostAction::Drain => self.drains(host, "--no-wait", kill),
            HostAction::UndoDrain => self.drains(host, "--undo", kill),
            HostAction::Remove | HostAction::Expel => {
                let force = if verb == HostAction::Expel { " --force" } else { "" };
                match self.manages(host, &format!("host del h{host}{force}"), kill) {
                    // An earlier attempt that seemed to fail has removed the host.
                    Some(run) if run.code() == Some(4) => return ModelCommandOutcome::Done,
                    run => run,
                }
            }
            HostAction::RotateCa => self.as_manager(host, "fabric rotate-ca", kill),
            HostAction::Backup => self.as_manager(host, &format!("fabric backup {backup}"), kill),
            HostAction::Restore => Some(self.run(host, &format!("fabric restore {backup}"), kill)),
            HostAction::Recover => Some(self.run(host, "fabric init --recover", kill)),
            _ => {
                self.suffers(verb, host);
                return ModelCommandOutcome::Done;
            }
        };
        run.as_ref().map_or(ModelCommandOutcome::Failed, ended)
    }

    fn suffers(&mut self, verb: HostAction, host: usize) {
        match verb {
            HostAction::Crash => self.world.kill_host_processes(host),
            HostAction::Freeze => self.world.freeze_agent(host),
            HostAction::PowerOff => self.world.power_off(host),
            HostAction::Boot => self.world.boot(host),
            HostAction::CutStore => self.world.block_host_traffic(host, "store"),
            HostAction::CutTunnel => self.world.block_host_traffic(host, "tunnel"),
            HostAction::FillDisk => self.world.fill_disk(host),
            HostAction::Image => self.world.snapshot_disk(host),
            HostAction::Revert => self.world.reboot_from_disk_snapshot(host),
            HostAction::Readdress => self.world.change_host_address(host),
            HostAction::LoseStore => self.world.reboot_with_wiped_store(host),
            HostAction::Destroy => self.world.destroy_host(host),
            _ => unreachable!("{verb:?} is no fault"),
        }
    }

    fn run(&mut self, host: usize, line: &str, kill: Option<KillTrigger>) -> RunOutput {
        let mut call = self.world.scene.call(host, &shlex::split(line).unwrap()[..]);
        if let Some(KillTrigger::Point(nth)) = kill {
            call = call.inject_fault(&format!("kill:{nth}"));
        }
        let mut child = call.spawn_piped();
        if let Some(KillTrigger::After(time)) = kill {
            thread::sleep(Duration::from_millis(time));
            child.kill().unwrap();
        }
        let run = RunOutput::wait(child, line, LONGEST);
        let status = run.code().map_or("killed".into(), |code| code.to_string());
        let said = run.err.lines().map(|line| format!("\n             {line}"));
        let said = String::from_iter(said);
        self.tell(format!("    h{host}# {line:.150}: {status}{said}"));
        run
    }

    fn managers(&self) -> Vec<usize> {
        let mut all = self.state.members();
        all.retain(|host| {
            self.state.has_power(*host) && self.world.has_fabric_file(*host, "ca.key")
        });
        all
    }

    /// Runs a command about a host on another one that is a manager, and if possible on one without a fault.
    fn manages(
        &mut self,
        about: usize,
        line: &str,
        kill: Option<KillTrigger>,
    ) -> Option<RunOutput> {
        let others = self.managers().into_iter().filter(|host| *host != about);
        let manager = others.min_by_key(|host| self.state.is_impaired(*host))?;
        Some(self.run(manager, line, kill))
    }

    /// Runs `host drain` for a host, if possible on another member.
    fn drains(
        &mut self,
        about: usize,
        option: &str,
        kill: Option<KillTrigger>,
    ) -> Option<RunOutput> {
        let all = self.state.members().into_iter();
        let all = all.filter(|host| self.state.has_power(*host));
        let host = all.min_by_key(|host| (self.state.is_impaired(*host), *host == about))?;
        Some(self.run(host, &format!("host drain h{about} {option}"), kill))
    }

    /// Runs a command on this host if it is a manager, and otherwise on one that is.
    fn as_manager(
        &mut self,
        host: usize,
        line: &str,
        kill: Option<KillTrigger>,
    ) -> Option<RunOutput> {
        let manager = self.managers().into_iter().min_by_key(|it| *it != host)?;
        Some(self.run(manager, line, kill))
    }

    /// Retries a check until it passes. Only a packet that violates an invariant ends that early.
    fn within(
        &mut self,
        limit: Duration,
        mut look: impl FnMut(&mut Self) -> Result<Verdict, RuleViolation>,
    ) -> Verdict {
        let start = Instant::now();
        loop {
            let is_last = start.elapsed() > limit || self.is_over();
            match look(self)? {
                Err(_) if !is_last => {
                    thread::sleep((start.elapsed() / 10).clamp(PAUSE, 10 * PAUSE));
                }
                verdict => return verdict,
            }
        }
    }

    /// Retries a recovery command from the manual. The first attempt may be killed.
    fn insists(&mut self, action: ModelAction, mut kill: Option<KillTrigger>) -> Verdict {
        let mut may_be_done = false;
        self.within(HEALING, |player| {
            let kill = kill.take();
            let ended = player.act(ModelStep { action, kill })?;
            // A store that is already restored refuses a second restore. Healing verifies that it is.
            let is_done = ended == ModelCommandOutcome::Done
                || ended == ModelCommandOutcome::Refused && may_be_done;
            may_be_done |= ended == ModelCommandOutcome::Killed;
            let told = (!is_done).then(|| format!("`{}` keeps failing", ModelStep::from(action)));
            Ok(judge::require_no_violations(RECOVERY_RULE, told))
        })
    }

    /// Checks the invariants, and returns the arrivals of one round of probes.
    fn sound(&self) -> Result<judge::Arrivals, RuleViolation> {
        self.always()?;
        let arrivals = self.world.beacons.send_round_and_collect();
        judge::check_invariants(&self.state, &arrivals).map(|()| arrivals)
    }

    fn moves(&mut self, name: ContainerNumber, host: usize, kill: Option<KillTrigger>) -> Verdict {
        let guest = self.state.guests[&name].clone();
        let last = guest.ips.iter().find_map(|ip| match ip {
            std::net::IpAddr::V4(four) => Some(four.octets()[3]),
            std::net::IpAddr::V6(_) => None,
        });
        if self.act(ModelAction::Detach(name).into())? == ModelCommandOutcome::Done {
            let action = ModelAction::Attach(host, name, guest.network, last);
            self.act(ModelStep { action, kill })?;
        }
        Ok(())
    }

    fn removes(&mut self, host: usize, step: ModelStep) -> Verdict {
        // A stopped agent's lease causes a refusal for some seconds.
        let end = Instant::now() + REVOCATION;
        let is_down = self.world.power_state(host) != PowerState::On;
        let mut ended = self.act(step)?;
        while ended == ModelCommandOutcome::Refused && is_down && Instant::now() < end {
            thread::sleep(3 * PAUSE);
            ended = self.act(step)?;
        }
        // A member that has a fault may not hear of the removal before it is healed.
        if ended == ModelCommandOutcome::Done && self.state.is_healthy_except(host) {
            self.within(REVOCATION, |player| {
                let arrivals = player.sound()?;
                Ok(judge::check_hosts_blocked(&player.state, &arrivals, |it| it == host))
            })?;
            self.state.mark_blocked(host);
        }
        Ok(())
    }

    /// The store is lost, and the operator does what the manual says.
    fn survives(
        &mut self,
        verb: HostAction,
        mut host: usize,
        mut kill: Option<KillTrigger>,
    ) -> Verdict {
        let mut voters = self.state.members();
        voters.retain(|host| self.world.has_fabric_file(*host, "member"));
        if verb == HostAction::Recover {
            let sound = voters.iter().filter(|it| !self.state.is_faulty(**it));
            match sound.min_by_key(|it| **it != host) {
                Some(survivor) if voters.len() == 3 => host = *survivor,
                _ => {
                    self.tell("(no three voters)");
                    return Ok(());
                }
            }
        }
        let [losses, way_back] = self.state.plan_disaster_and_recovery(verb, host, &voters);
        for loss in losses {
            self.tell(format!("    {}", ModelStep::from(loss)));
            self.act(loss.into())?;
        }
        let mut way_back = way_back.into_iter();
        way_back.try_for_each(|action| self.insists(action, kill.take()))
    }

    /// Whether all that has succeeded is reachable at this moment, by address and name.
    fn is_reachable(&self) -> Result<Verdict, RuleViolation> {
        let (state, addresses) = (&self.state, self.world.refresh_probe_addresses());
        let arrivals = self.sound()?;
        let names = || {
            let mut pairs = judge::same_tenant_pairs(state, &addresses).into_iter();
            pairs.try_for_each(|pair @ [(asker, guest), (name, _)]| {
                let answer =
                    self.world.resolve_dns_name((asker, guest.network), &format!("c{name}"));
                judge::check_dns_response(pair, answer.as_deref())
            })
        };
        Ok(judge::check_address_owners(state, &addresses)
            .and_then(|()| judge::check_reachability(state, &addresses, &arrivals))
            .and_then(|()| names()))
    }

    /// Whether new flows to each service reach just the right backends at this moment.
    fn is_served(&self) -> Result<Verdict, RuleViolation> {
        let (state, addresses) = (&self.state, self.world.refresh_probe_addresses());
        let senders = services::select_senders(state, &addresses);
        self.always()?;
        for it in &senders {
            self.world.start_service_flows(*it);
        }
        let arrivals = self.world.beacons.send_round_and_collect();
        judge::check_invariants(state, &arrivals)?;
        let mut askers = senders.iter().filter(|it| it.name != services::EXTERNAL_SENDER);
        Ok(services::check_load_balancing(state, &addresses, &arrivals).and_then(|()| {
            askers.try_for_each(|asker| {
                let from = (asker.name, state.guests[&asker.name].network);
                services::check_dns_response(state, *asker, || {
                    self.world.resolve_dns_name(from, services::NAME)
                })
            })
        }))
    }

    /// During faults, a host may report a healthy fabric only for as long as it takes to notice them.
    fn compares_status(&mut self, host: usize) -> Verdict {
        self.within(HEALING, |player| {
            let claims_whole = player.run(host, "fabric status", None).code() == Some(0);
            let problems = player.problems(host);
            let Err(broken) = player.is_reachable()? else {
                return Ok(Ok(()));
            };
            let lie = claims_whole.then(|| format!("it is 0 on h{host}, but:\n{}", broken.detail));
            let Some(problems) = problems else {
                return Ok(judge::require_no_violations(STATUS_EXIT_CODE_RULE, lie));
            };
            let blamed = problems.iter().filter_map(|it| it["host"].as_str());
            let blamed = blamed.map(|name| name[1..].parse().unwrap()).collect();
            Ok(judge::require_no_violations(STATUS_EXIT_CODE_RULE, lie)
                .and(judge::check_status_names_fault(&player.state, host, &blamed, &broken)))
        })
    }

    /// The problems that `status` finds, or `None` if the program has no such command.
    fn problems(&self, host: usize) -> Option<Vec<serde_json::Value>> {
        let run = self.world.scene.netpipe(host, "status --json");
        (run.code() != Some(2)).then(|| run.json()["problems"].as_array().unwrap().clone())
    }

    fn heals(&mut self) -> Verdict {
        self.world.clear_faults();
        self.state.mark_all_running();
        self.within(HEALING, |player| {
            for action in player.state.unfinished_actions() {
                player.act(action.into())?;
            }
            for action in player.state.drain_actions_to_repeat() {
                player.act(action.into())?;
            }
            for host in player.state.members_with_outdated_records() {
                player.run(host, "gc", None);
            }
            let left = player.state.unfinished_actions().into_iter();
            let left = left.chain(player.state.drain_actions_to_repeat());
            let left = left.map(|action| format!("`{}` keeps failing", ModelStep::from(action)));
            let mut verdict =
                judge::require_no_violations(RECOVERY_RULE, left).and(player.is_reachable()?);
            if verdict.is_ok() {
                verdict = player.is_served()?;
            }
            let (state, arrivals) = (&player.state, player.sound()?);
            Ok(verdict
                .and_then(|()| {
                    judge::check_hosts_blocked(state, &arrivals, |it| !state.is_member(it))
                })
                .and_then(|()| player.reports()))
        })?;
        let addresses = self.world.refresh_probe_addresses();
        self.state.record_step_result(ModelAction::Heal, ModelCommandOutcome::Done, &addresses);
        let all = self.state.expected_reachable();
        let all = all.filter_map(|(name, it)| Some((name, it.network.tenant, *it.ips.first()?)));
        self.world.lookups.set_expected_addresses(all);
        Ok(())
    }

    /// Checks what the members report about a fabric in which all packets pass.
    fn reports(&self) -> Verdict {
        let members = self.state.members();
        let ask = |host, line: &str| {
            let run = self.world.scene.netpipe(host, line);
            let told = format!("`{line}` fails on h{host}:\n{}{}", run.out, run.err);
            judge::require_no_violations(
                STATUS_EXIT_CODE_RULE,
                (run.code() != Some(0)).then_some(told),
            )
            .map(|()| run)
        };
        for host in &members {
            ask(*host, "fabric status")?;
        }
        // A service whose backends are all drained or gone is a true problem.
        let problems = self.problems(members[0]).into_iter().flatten();
        let false_alarms = problems.filter(|it| it["check"] != "services");
        judge::require_no_violations(
            judge::STATUS_NAMES_FAULT_RULE,
            false_alarms.map(|it| it.to_string()),
        )?;
        let list = |line| ask(members[0], line).map(|run| run.json().as_array().unwrap().clone());
        let mut numbers = BTreeSet::new();
        for tenant in list("tenant list --json")? {
            let [uplink, name] = ["uplink", "name"].map(|key| tenant[key].as_str().unwrap());
            numbers.insert((uplink["npr".len()..].parse().unwrap(), name.to_owned()));
        }
        numbers.extend(members.iter().flat_map(|it| self.world.tenant_numbers(*it)));
        judge::check_unique_tenant_numbers(&numbers)?;
        let addresses = list("ip list --json")?;
        let owners = addresses.iter().filter_map(|it| it["owner"]["host"].as_str());
        let owners = owners.map(|host| host[1..].parse().unwrap());
        judge::check_owners_are_members(&self.state, &owners.collect())
    }
}

fn ended(run: &RunOutput) -> ModelCommandOutcome {
    match run.code() {
        Some(0) => ModelCommandOutcome::Done,
        Some(3 | 4) => ModelCommandOutcome::Refused,
        Some(1) => ModelCommandOutcome::Failed,
        None if run.signal() == Some(libc::SIGKILL) => ModelCommandOutcome::Killed,
        _ => panic!("the command is wrong, or has crashed: {run:?}"),
    }
}
