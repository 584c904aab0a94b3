//! Runs steps on the machines, and puts what it then observes before the judge.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::judge::{self, Broken, STATUS, Tag, Verdict, WAY_BACK};
use super::state::{Ended, Power, State};
use super::step::{Action, Kill, Name, Network, Plan, Step, Struck, Verb};
use super::world::World;
use super::{lists, services};
use crate::support::Run;

/// A fabric is whole this long after its last fault has ended. docs/design/testing.md states both times.
const HEALING: Duration = Duration::from_secs(120);

/// A sound fabric shuts a host out this long after its removal.
const REVOCATION: Duration = Duration::from_secs(20);

/// A command that takes longer hangs.
const LONGEST: Duration = Duration::from_secs(150);

/// The least pause between two looks at a fabric that is not whole yet.
const PAUSE: Duration = Duration::from_millis(300);

/// A run that has broken a rule.
pub struct Failure {
    pub broken: Broken,
    /// The number of steps up to that.
    pub length: usize,
    /// Each step with its commands and their output.
    pub story: String,
    /// The machines' logs, and what they say of the fabric.
    pub report: String,
}

struct Player {
    world: World,
    state: State,
    story: Vec<String>,
    began: Instant,
    end: Option<Instant>,
    judges_lookups: bool,
}

/// A run with an `end` is an attempt to shrink: it prints no steps, and counts as passed once that time has come.
pub fn play(plan: &Plan, program: &str, end: Option<Instant>) -> Result<(), Failure> {
    let world = World::new(plan.store, plan.hosts, program);
    let mut player = Player {
        // That release has no `tasks.NAME`, so it would break this rule before any other.
        judges_lookups: !world.scene.netpipe(1, "--version").out.contains(" 0.3."),
        world,
        state: State::new(plan.store, plan.hosts),
        story: Vec::new(),
        began: Instant::now(),
        end,
    };
    for (nth, step) in plan.steps.iter().enumerate() {
        if !player.state.allows(step.action) {
            player.tell(format!("({step}: passed over)"));
            continue;
        }
        player.tell(step);
        let verdict = player.step(*step);
        if player.is_over() {
            return Ok(());
        }
        verdict.map_err(|broken| Failure {
            broken,
            length: nth + 1,
            story: player.story.join("\n"),
            report: player.report(),
        })?;
    }
    let [own, public] = player.world.lookups.counts();
    player.tell(format!(
        "the end, after {own} answers and {public} public ones"
    ));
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
        let all = all.filter(|host| self.world.power(*host) != Power::Off);
        let members = self.managers().into_iter().take(1);
        let members = members.map(|host| (host, "kv member list"));
        let asked = members.chain(all.map(|host| (host, "fabric status")));
        let told = asked.map(|(host, line)| {
            let run = self.world.scene.netpipe(host, line);
            format!("--- h{host}# {line}\n{}{}", run.out, run.err)
        });
        self.world.logs() + &String::from_iter(told)
    }

    fn step(&mut self, step: Step) -> Verdict {
        match step.action {
            Action::Move(host, name) => self.moves(name, host, step.kill),
            Action::On(Verb::Remove | Verb::Expel, host) => self.removes(host, step),
            Action::On(verb @ (Verb::Recover | Verb::Restore | Verb::Rebuild), host) => {
                self.survives(verb, host, step.kill)
            }
            Action::On(Verb::Status, host) => self.compares_status(host),
            Action::Strike(host, signal, process) => self.strikes(host, signal, process),
            Action::Heal => self.heals(),
            _ => self.act(step).map(drop),
        }
    }

    /// Does one thing, and judges the packets that have arrived meanwhile.
    fn act(&mut self, Step { action, kill }: Step) -> Result<Ended, Broken> {
        self.always()?;
        self.doubts_names(action);
        let ended = match action {
            Action::On(verb, host) => self.on(verb, host, kill),
            Action::StopEtcd => {
                self.world.stop_etcd();
                Ended::Done
            }
            _ => self.work(action, kill),
        };
        judge::command(&self.state, action, ended)?;
        self.state.learn(action, ended, &self.world.addresses());
        if let Action::Attach(_, name, ..) | Action::Detach(name) = action
            && !self.state.guests.contains_key(&name)
        {
            self.world.end(name);
        }
        self.always().map(|()| ended)
    }

    fn always(&self) -> Verdict {
        if self.judges_lookups {
            self.world.lookups.verdict()?;
        }
        judge::always(&self.state, &self.world.beacons.take())
    }

    /// Gives up the claims about the names that an action may rightly change, until the next healing.
    fn doubts_names(&self, action: Action) {
        use Verb::{Backup, Boot, Crash, CutStore, CutTunnel, Drain, Freeze, Image, UndoDrain};
        match action {
            Action::Detach(name) => self.world.lookups.doubt(name),
            Action::On(Backup | Image | Drain | UndoDrain, _)
            | Action::On(Boot | Crash | Freeze | CutStore | CutTunnel, _) => {}
            Action::On(..) => self.world.lookups.settle([]),
            _ => {}
        }
    }

    /// The next healing shows that the process has a successor.
    fn strikes(&mut self, host: usize, signal: Signal, process: Struck) -> Verdict {
        let struck = self.world.signal(host, process, signal);
        self.tell(format!("    {signal} for {struck:?}"));
        self.within(HEALING, |player| {
            player.always()?;
            let mut left = player.world.scene.processes(host);
            left.retain(|pid| struck.contains(pid));
            let left = left.iter().map(|pid| format!("h{host} still has {pid}"));
            Ok(judge::unless(judge::REPLACED, left))
        })
    }

    fn work(&mut self, action: Action, kill: Option<Kill>) -> Ended {
        let (host, line) = match action {
            Action::AddNetwork(host, network @ Network { tenant, number }) => {
                let subnets = format!("--subnet 10.{number}.0.0/28 --subnet fd00:10:{number}::/64");
                let kind = if number == 2 { " --layer2" } else { "" };
                let line = format!("network add {network} --tenant {tenant} {subnets}{kind}");
                (host, line + &lists::of_network(network))
            }
            Action::DelNetwork(host, network) => (host, format!("network del {network}")),
            Action::DelTenant(host, tenant) => (host, format!("tenant del {tenant}")),
            Action::Attach(host, name, network @ Network { tenant, number }, last) => {
                self.world.start(Tag { name, tenant, host });
                let given =
                    last.map(|it| format!("10.{number}.0.{it}/28,fd00:10:{number}::{it}/64"));
                let addresses = given.unwrap_or("auto".into());
                let line = format!("attach netns:c{name} net:{network} {addresses}");
                let line = line + &lists::of_container(name, network);
                (host, line + &services::of_container(name, network))
            }
            Action::Detach(name) => {
                let host = self.state.guests[&name].host;
                (host, format!("detach netns:c{name}"))
            }
            _ => unreachable!("{action:?} is no command about tenants"),
        };
        ended(&self.run(host, &line, kill))
    }

    fn on(&mut self, verb: Verb, host: usize, kill: Option<Kill>) -> Ended {
        let backup = self.world.backup();
        let run = match verb {
            Verb::Join => {
                let token = self.manages(host, "fabric token", None);
                let token = token.filter(|run| run.code() == Some(0));
                token.map(|it| self.run(host, &format!("fabric join {}", it.out.trim()), kill))
            }
            // The beacons keep the backends' connections open for ever.
            Verb::Leave => Some(self.run(host, "fabric leave --timeout 0", kill)),
            Verb::Drain => self.drains(host, "--no-wait", kill),
            Verb::UndoDrain => self.drains(host, "--undo", kill),
            Verb::Remove | Verb::Expel => {
                let force = if verb == Verb::Expel { " --force" } else { "" };
                match self.manages(host, &format!("host del h{host}{force}"), kill) {
                    // An attempt that seemed to fail has removed it.
                    Some(run) if run.code() == Some(4) => return Ended::Done,
                    run => run,
                }
            }
            Verb::RotateCa => self.as_manager(host, "fabric rotate-ca", kill),
            Verb::Backup => self.as_manager(host, &format!("fabric backup {backup}"), kill),
            Verb::Restore => Some(self.run(host, &format!("fabric restore {backup}"), kill)),
            Verb::Recover => Some(self.run(host, "fabric init --recover", kill)),
            _ => {
                self.suffers(verb, host);
                return Ended::Done;
            }
        };
        run.as_ref().map_or(Ended::Failed, ended)
    }

    fn suffers(&mut self, verb: Verb, host: usize) {
        match verb {
            Verb::Crash => self.world.crash(host),
            Verb::Freeze => self.world.freeze(host),
            Verb::PowerOff => self.world.power_off(host),
            Verb::Boot => self.world.boot(host),
            Verb::CutStore => self.world.cut(host, "store"),
            Verb::CutTunnel => self.world.cut(host, "tunnel"),
            Verb::FillDisk => self.world.fill_disk(host),
            Verb::Image => self.world.take_image(host),
            Verb::Revert => self.world.revert(host),
            Verb::Readdress => self.world.readdress(host),
            Verb::LoseStore => self.world.lose_store(host),
            Verb::Destroy => self.world.destroy(host),
            _ => unreachable!("{verb:?} is no fault"),
        }
    }

    fn run(&mut self, host: usize, line: &str, kill: Option<Kill>) -> Run {
        let mut call = self
            .world
            .scene
            .call(host, &shlex::split(line).unwrap()[..]);
        if let Some(Kill::Point(nth)) = kill {
            call = call.fault(&format!("kill:{nth}"));
        }
        let mut child = call.spawn_piped();
        if let Some(Kill::After(time)) = kill {
            thread::sleep(Duration::from_millis(time));
            child.kill().unwrap();
        }
        let run = Run::wait(child, line, LONGEST);
        let status = run.code().map_or("killed".into(), |code| code.to_string());
        let said = run.err.lines().map(|line| format!("\n             {line}"));
        let said = String::from_iter(said);
        self.tell(format!("    h{host}# {line:.150}: {status}{said}"));
        run
    }

    fn managers(&self) -> Vec<usize> {
        let mut all = self.state.members();
        all.retain(|host| self.state.has_power(*host) && self.world.has(*host, "ca.key"));
        all
    }

    /// Runs a command about a host on another one that is a manager, and if possible on one without a fault.
    fn manages(&mut self, about: usize, line: &str, kill: Option<Kill>) -> Option<Run> {
        let others = self.managers().into_iter().filter(|host| *host != about);
        let manager = others.min_by_key(|host| self.state.is_impaired(*host))?;
        Some(self.run(manager, line, kill))
    }

    /// Runs `host drain` for a host, if possible on another member.
    fn drains(&mut self, about: usize, option: &str, kill: Option<Kill>) -> Option<Run> {
        let all = self.state.members().into_iter();
        let all = all.filter(|host| self.state.has_power(*host));
        let host = all.min_by_key(|host| (self.state.is_impaired(*host), *host == about))?;
        Some(self.run(host, &format!("host drain h{about} {option}"), kill))
    }

    /// Runs a command on this host if it is a manager, and otherwise on one that is.
    fn as_manager(&mut self, host: usize, line: &str, kill: Option<Kill>) -> Option<Run> {
        let manager = self.managers().into_iter().min_by_key(|it| *it != host)?;
        Some(self.run(manager, line, kill))
    }

    /// Repeats a look until it finds no fault. Only a packet that breaks a rule of every moment ends that early.
    fn within(
        &mut self,
        limit: Duration,
        mut look: impl FnMut(&mut Self) -> Result<Verdict, Broken>,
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

    /// Repeats a command that the manual gives as the way back. The first attempt may be killed.
    fn insists(&mut self, action: Action, mut kill: Option<Kill>) -> Verdict {
        let mut may_be_done = false;
        self.within(HEALING, |player| {
            let kill = kill.take();
            let ended = player.act(Step { action, kill })?;
            // A store that is back refuses to be brought back. Healing shows whether it is.
            let is_done = ended == Ended::Done || ended == Ended::Refused && may_be_done;
            may_be_done |= ended == Ended::Killed;
            let told = (!is_done).then(|| format!("`{}` keeps failing", Step::from(action)));
            Ok(judge::unless(WAY_BACK, told))
        })
    }

    /// The packets of one moment.
    fn sound(&self) -> Result<judge::Arrivals, Broken> {
        self.always()?;
        let arrivals = self.world.beacons.sound();
        judge::always(&self.state, &arrivals).map(|()| arrivals)
    }

    fn moves(&mut self, name: Name, host: usize, kill: Option<Kill>) -> Verdict {
        let guest = self.state.guests[&name].clone();
        let last = guest.ips.iter().find_map(|ip| match ip {
            std::net::IpAddr::V4(four) => Some(four.octets()[3]),
            std::net::IpAddr::V6(_) => None,
        });
        if self.act(Action::Detach(name).into())? == Ended::Done {
            let action = Action::Attach(host, name, guest.network, last);
            self.act(Step { action, kill })?;
        }
        Ok(())
    }

    fn removes(&mut self, host: usize, step: Step) -> Verdict {
        // The lease of an agent that has ended is a reason to refuse for some seconds.
        let end = Instant::now() + REVOCATION;
        let is_down = self.world.power(host) != Power::On;
        let mut ended = self.act(step)?;
        while ended == Ended::Refused && is_down && Instant::now() < end {
            thread::sleep(3 * PAUSE);
            ended = self.act(step)?;
        }
        // A member that has a fault may not hear of the removal before it is healed.
        if ended == Ended::Done && self.state.is_sound_but_for(host) {
            self.within(REVOCATION, |player| {
                let arrivals = player.sound()?;
                Ok(judge::kept_out(&player.state, &arrivals, |it| it == host))
            })?;
            self.state.shut_out(host);
        }
        Ok(())
    }

    /// The store is lost, and the operator does what the manual says.
    fn survives(&mut self, verb: Verb, mut host: usize, mut kill: Option<Kill>) -> Verdict {
        let mut voters = self.state.members();
        voters.retain(|host| self.world.has(*host, "member"));
        if verb == Verb::Recover {
            let sound = voters.iter().filter(|it| !self.state.is_faulty(**it));
            match sound.min_by_key(|it| **it != host) {
                Some(survivor) if voters.len() == 3 => host = *survivor,
                _ => {
                    self.tell("(no three voters)");
                    return Ok(());
                }
            }
        }
        let [losses, way_back] = self.state.disaster(verb, host, &voters);
        for loss in losses {
            self.tell(format!("    {}", Step::from(loss)));
            self.act(loss.into())?;
        }
        let mut way_back = way_back.into_iter();
        way_back.try_for_each(|action| self.insists(action, kill.take()))
    }

    /// Whether all that has succeeded is reachable at this moment, by address and name.
    fn is_reachable(&self) -> Result<Verdict, Broken> {
        let (state, addresses) = (&self.state, self.world.addresses());
        let arrivals = self.sound()?;
        let names = || {
            let mut pairs = judge::pairs(state, &addresses).into_iter();
            pairs.try_for_each(|pair @ [(asker, guest), (name, _)]| {
                let answer = self
                    .world
                    .resolve((asker, guest.network), &format!("c{name}"));
                judge::name(pair, answer.as_deref())
            })
        };
        Ok(judge::holders(state, &addresses)
            .and_then(|()| judge::reach(state, &addresses, &arrivals))
            .and_then(|()| names()))
    }

    /// Whether new flows to each service reach just the right backends at this moment.
    fn is_served(&self) -> Result<Verdict, Broken> {
        let (state, addresses) = (&self.state, self.world.addresses());
        let senders = services::senders(state, &addresses);
        self.always()?;
        senders.iter().for_each(|it| self.world.call_service(*it));
        let arrivals = self.world.beacons.sound();
        judge::always(state, &arrivals)?;
        let mut askers = senders.iter().filter(|it| it.name != services::OUTSIDE);
        Ok(
            services::spread(state, &addresses, &arrivals).and_then(|()| {
                askers.try_for_each(|asker| {
                    let from = (asker.name, state.guests[&asker.name].network);
                    services::name(state, *asker, || self.world.resolve(from, services::NAME))
                })
            }),
        )
    }

    /// During faults, a host may claim a whole fabric only for as long as it takes to notice them.
    fn compares_status(&mut self, host: usize) -> Verdict {
        self.within(HEALING, |player| {
            let claims_whole = player.run(host, "fabric status", None).code() == Some(0);
            let problems = player.problems(host);
            let Err(broken) = player.is_reachable()? else {
                return Ok(Ok(()));
            };
            let lie = claims_whole.then(|| format!("it is 0 on h{host}, but:\n{}", broken.detail));
            let Some(problems) = problems else {
                return Ok(judge::unless(STATUS, lie));
            };
            let blamed = problems.iter().filter_map(|it| it["host"].as_str());
            let blamed = blamed.map(|name| name[1..].parse().unwrap()).collect();
            Ok(judge::unless(STATUS, lie).and(judge::cause(&player.state, host, &blamed, &broken)))
        })
    }

    /// The problems that `status` finds; none if the program has no such command.
    fn problems(&self, host: usize) -> Option<Vec<serde_json::Value>> {
        let run = self.world.scene.netpipe(host, "status --json");
        (run.code() != Some(2)).then(|| run.json()["problems"].as_array().unwrap().clone())
    }

    fn heals(&mut self) -> Verdict {
        self.world.end_faults();
        self.within(HEALING, |player| {
            for action in player.state.unfinished() {
                player.act(action.into())?;
            }
            for action in player.state.doubtful_drains() {
                player.act(action.into())?;
            }
            let left = player.state.unfinished().into_iter();
            let left = left.chain(player.state.doubtful_drains());
            let left = left.map(|action| format!("`{}` keeps failing", Step::from(action)));
            let mut verdict = judge::unless(WAY_BACK, left).and(player.is_reachable()?);
            if verdict.is_ok() {
                verdict = player.is_served()?;
            }
            let (state, arrivals) = (&player.state, player.sound()?);
            Ok(verdict
                .and_then(|()| judge::kept_out(state, &arrivals, |it| !state.is_member(it)))
                .and_then(|()| player.reports()))
        })?;
        let addresses = self.world.addresses();
        self.state.learn(Action::Heal, Ended::Done, &addresses);
        let all = self.state.promised();
        let all = all.filter_map(|(name, it)| Some((name, it.network.tenant, *it.ips.first()?)));
        self.world.lookups.settle(all);
        Ok(())
    }

    /// Judges what the members say of a fabric in which all packets pass.
    fn reports(&self) -> Verdict {
        let members = self.state.members();
        let ask = |host, line: &str| {
            let run = self.world.scene.netpipe(host, line);
            let told = format!("`{line}` fails on h{host}:\n{}{}", run.out, run.err);
            judge::unless(STATUS, (run.code() != Some(0)).then_some(told)).map(|()| run)
        };
        for host in &members {
            ask(*host, "fabric status")?;
        }
        // A service whose backends are all drained or gone is a true problem.
        let problems = self.problems(members[0]).into_iter().flatten();
        let false_alarms = problems.filter(|it| it["check"] != "services");
        judge::unless(judge::CAUSE, false_alarms.map(|it| it.to_string()))?;
        let list = |line| ask(members[0], line).map(|run| run.json().as_array().unwrap().clone());
        let mut numbers = BTreeSet::new();
        for tenant in list("tenant list --json")? {
            let [uplink, name] = ["uplink", "name"].map(|key| tenant[key].as_str().unwrap());
            numbers.insert((uplink["npr".len()..].parse().unwrap(), name.to_owned()));
        }
        numbers.extend(members.iter().flat_map(|it| self.world.tenant_numbers(*it)));
        judge::tenants(&numbers)?;
        let addresses = list("ip list --json")?;
        let owners = addresses
            .iter()
            .filter_map(|it| it["owner"]["host"].as_str());
        let owners = owners.map(|host| host[1..].parse().unwrap());
        judge::owners(&self.state, &owners.collect())
    }
}

fn ended(run: &Run) -> Ended {
    match run.code() {
        Some(0) => Ended::Done,
        Some(3 | 4) => Ended::Refused,
        Some(1) => Ended::Failed,
        None if run.signal() == Some(libc::SIGKILL) => Ended::Killed,
        _ => panic!("the command is wrong, or has crashed: {run:?}"),
    }
}
