//! Plays a history, and compares each step with the model.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::choose::HistoryStep;
use super::model::{Action, HostModel};
use super::objects::{HostSettings, get_object};
use super::probes::GuardProbes;
use super::site::{HistorySite, describe_action};
use crate::changes::state::compare_states;
use crate::support::RunOutput;

pub struct BrokenRule {
    pub rule: &'static str,
    pub detail: String,
}

type Verdict<T = ()> = Result<T, BrokenRule>;

const SUCCEEDS: &str = "a request that the rules allow succeeds";
const KEEPS_GUARDS: &str = "no guard goes unnamed";
const FOLLOWS_RULES: &str = "the settings follow the rules";
const PREDICTS: &str = "--dry-run predicts what happens";

fn require(holds: bool, rule: &'static str, detail: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(BrokenRule { rule, detail: detail() }) }
}

pub struct HistoryJudge {
    site: HistorySite,
    /// The models that explain all that has been seen. They differ only in what `export` does not show.
    hosts: Vec<HostModel>,
    /// Every model that the host may have matched during this step.
    passed: Vec<HostModel>,
    /// Each command so far, with its output.
    pub story: String,
    pub steps_played: usize,
    /// The guards whose probes have arrived when they were allowed to.
    pub open_guards: BTreeSet<&'static str>,
}

impl HistoryJudge {
    pub fn new(has_hooks: bool) -> Self {
        Self {
            site: HistorySite::new(has_hooks),
            hosts: vec![HostModel::default()],
            passed: Vec::new(),
            story: String::new(),
            steps_played: 0,
            open_guards: BTreeSet::new(),
        }
    }

    pub fn play(&mut self, start: &[Action], steps: &[HistoryStep]) -> Verdict {
        for action in start {
            let run = self.run(action, None);
            self.follow_outcome(action, &run)?;
        }
        self.site.attach_bystanders();
        self.compare_settings()?;

        for step in steps {
            self.steps_played += 1;
            self.play_step(step)?;
        }

        let fresh = HistorySite::with_settings(&self.hosts[0].settings);
        let compared = compare_states(&self.site.read_state(), &fresh.read_state(), "at the end");
        compared.map_err(|detail| BrokenRule { rule: "the host equals a fresh one", detail })
    }

    fn play_step(&mut self, step: &HistoryStep) -> Verdict {
        let (HistoryStep::Run(action)
        | HistoryStep::KillAndRepeat(action, _)
        | HistoryStep::KillAndRepair(action, _)
        | HistoryStep::Race(action, ..)) = step;
        if !self.hosts[0].covers(action) {
            return Ok(());
        }

        self.passed.clone_from(&self.hosts);
        let probes = GuardProbes::new(&self.site.host);
        let (verdict, arrived) =
            probes.send_during(&self.steps_played.to_string(), || match step {
                HistoryStep::Run(action) => self.run_after_dry_run(action),
                HistoryStep::KillAndRepeat(action, point) => self.kill_and_repeat(action, *point),
                HistoryStep::KillAndRepair(action, point) => self.kill_and_repair(action, *point),
                HistoryStep::Race(first, second, delay) => self.race(first, second, *delay),
            });
        verdict?;
        self.compare_settings()?;

        for probe in arrived {
            require(!probe.is_stopped_by_all(&self.passed), KEEPS_GUARDS, || {
                format!("a packet has passed --{}", probe.guard)
            })?;
            self.open_guards.insert(probe.guard);
        }
        self.run_line("check", "the kernel has what the records say")
    }

    fn run_after_dry_run(&mut self, action: &Action) -> Verdict {
        let (settings, before) = (self.hosts[0].settings.clone(), self.site.snapshot());
        let require_unchanged = |site: &HistorySite, rule| {
            let difference = before.difference(&site.snapshot());
            require(difference.is_empty(), rule, || difference.join("\n"))
        };
        let dry_run = self.site.dry_run(action);
        require_unchanged(&self.site, "a dry run changes nothing")?;

        let run = self.run(action, None);
        self.follow_outcome(action, &run)?;
        if run.code() != Some(0) {
            require_unchanged(&self.site, "a refused command changes nothing")?;
        }
        self.compare_settings()?;

        let Some(dry_run) = dry_run else {
            return Ok(());
        };
        let is_repeat = self.passed.iter().all(|host| *host == self.passed[0]);
        let after = self.hosts[0].settings.clone();
        let compared = compare_dry_run(&dry_run, &run, [&settings, &after], is_repeat);
        compared.map_err(|why| BrokenRule {
            rule: PREDICTS,
            detail: format!("{why}\n{}{}", dry_run.out, dry_run.err),
        })
    }

    fn kill_and_repeat(&mut self, action: &Action, point: u32) -> Verdict {
        let mut run = self.run(action, Some(point));
        if run.signal().is_some() || matches!(action, Action::Up(_)) && run.code() != Some(0) {
            run = self.run(action, None);
        }
        self.follow_outcome(action, &run)
    }

    /// The repair either completes the command or undoes it.
    fn kill_and_repair(&mut self, action: &Action, point: u32) -> Verdict {
        let run = self.run(action, Some(point));
        if run.signal().is_none() {
            return self.follow_outcome(action, &run);
        }

        let completed = self.predict(&self.hosts.clone(), action);
        self.hosts.extend(completed);
        // The repair fails if it has undone a creation. The `check` after the step verifies its work.
        let repair = self.site.host.netpipe("check --repair");
        self.tell("check --repair", &repair);
        self.run_line("gc", SUCCEEDS)
    }

    /// The host is as if the actions had run in one of the two orders. A command may instead fail, without any effect.
    fn race(&mut self, first: &Action, second: &Action, delay: Duration) -> Verdict {
        let start = self.hosts.clone();
        let after_first = self.predict(&start, first);
        if !start.iter().chain(&after_first).all(|host| host.covers(second)) {
            return Ok(());
        }

        let command = self.site.build_command(second, "");
        let (first_run, second_run) = thread::scope(|scope| {
            let second_run = scope.spawn(|| {
                thread::sleep(delay);
                command.run()
            });
            (self.site.run(first, None), second_run.join().unwrap())
        });
        self.tell(&describe_action(first), &first_run);
        self.tell(&format!("(at once, after {delay:?}) {}", describe_action(second)), &second_run);

        // A file that has lost the race has still made its other changes, so it runs again.
        let is_repeated =
            first_run.code() != Some(0) && matches!(first, Action::Apply { .. } | Action::Up(_));
        let mut order = Vec::new();
        for (action, run) in [(first, &first_run), (second, &second_run)] {
            require(matches!(run.code(), Some(0..=4)), SUCCEEDS, || "it has crashed".into())?;
            order.extend((run.code() == Some(0)).then_some(action));
        }
        if is_repeated {
            order.insert(0, first);
        }

        self.hosts.clear();
        for _ in 0..2 {
            let hosts =
                order.iter().fold(start.clone(), |hosts, action| self.predict(&hosts, action));
            self.hosts.extend(hosts);
            order.reverse();
        }
        require(!self.hosts.is_empty(), KEEPS_GUARDS, || {
            "--exact has succeeded, although both orders refuse it".into()
        })?;

        if is_repeated {
            let run = self.run(first, None);
            self.follow_outcome(first, &run)?;
        }
        Ok(())
    }

    /// Advances the models by an action that has run to its end.
    fn follow_outcome(&mut self, action: &Action, run: &RunOutput) -> Verdict {
        let mut refusing = self.hosts.clone();
        refusing.retain(|host| !host.list_unnamed_guards(action).is_empty());
        let unnamed = refusing.first().map(|host| host.list_unnamed_guards(action));
        if run.code() == Some(0) {
            self.hosts = self.predict(&self.hosts.clone(), action);
            return require(!self.hosts.is_empty(), KEEPS_GUARDS, || {
                format!("--exact has succeeded without naming {unnamed:?}")
            });
        }

        let Some(unnamed) = unnamed else {
            return require(false, SUCCEEDS, String::new);
        };
        self.hosts = refusing;
        let shows_both =
            |key| run.err.contains(&format!("--{key}")) && run.err.contains(&format!("--no-{key}"));
        require(unnamed.iter().all(shows_both), "a refusal shows both spellings", || {
            format!("{unnamed:?}")
        })
    }

    fn predict(&mut self, hosts: &[HostModel], action: &Action) -> Vec<HostModel> {
        let next = BTreeSet::from_iter(hosts.iter().flat_map(|host| host.predict(action)));
        self.passed.extend(next.iter().cloned());
        Vec::from_iter(next)
    }

    /// Keeps the models that have the host's settings.
    fn compare_settings(&mut self) -> Verdict {
        let found = self
            .site
            .read_settings()
            .map_err(|detail| BrokenRule { rule: FOLLOWS_RULES, detail })?;
        let models = std::mem::take(&mut self.hosts);
        self.hosts.extend(models.iter().filter(|host| host.settings == found).cloned());
        if !self.hosts.is_empty() {
            return Ok(());
        }

        let mut rule = FOLLOWS_RULES;
        for (name, options) in &found {
            for key in get_object(name).options.iter().map(|option| option.key) {
                if !options.contains_key(key) && models.iter().all(|host| host.has_guard(name, key))
                {
                    rule = KEEPS_GUARDS;
                }
            }
        }
        let mut detail = String::new();
        for name in BTreeSet::from_iter(found.keys().chain(models[0].settings.keys())) {
            let allowed = BTreeSet::from_iter(models.iter().map(|host| host.settings.get(name)));
            if allowed.len() > 1 || !allowed.contains(&found.get(name)) {
                detail += &format!("{name} has {:?}, and may have {allowed:?}\n", found.get(name));
            }
        }
        Err(BrokenRule { rule, detail })
    }

    fn run(&mut self, action: &Action, kill_point: Option<u32>) -> RunOutput {
        let run = self.site.run(action, kill_point);
        let fault = kill_point.map(|point| format!("NETPIPE_FAULT=kill:{point} "));
        self.tell(&(fault.unwrap_or_default() + &describe_action(action)), &run);
        run
    }

    fn run_line(&mut self, line: &str, rule: &'static str) -> Verdict {
        let run = self.site.host.netpipe(line);
        if line != "check" {
            self.tell(line, &run);
        }
        run.into_result().map_err(|detail| BrokenRule { rule, detail })
    }

    fn tell(&mut self, command: &str, run: &RunOutput) {
        let out =
            list_file_changes(run).map_or_else(|| run.out.clone(), |changes| changes.concat());
        let end = run.code().map_or_else(|| "killed".into(), |code| format!("exit {code}"));
        self.story += &format!("$ {command}\n{out}{}[{end}]\n", run.err);
    }
}

/// One line for each change in the JSON of `apply`. It omits the reasons, which describe the host as the earlier changes
/// have left it.
fn list_file_changes(run: &RunOutput) -> Option<Vec<String>> {
    let report: Value = serde_json::from_str(&run.out).ok()?;
    let describe =
        |change: &Value| format!("{} {} {}\n", change["action"], change["kind"], change["name"]);
    Some(report["changes"].as_array()?.iter().map(describe).collect())
}

/// `is_repeat` says that the action has changed neither a setting nor its author.
fn compare_dry_run(
    dry_run: &RunOutput,
    run: &RunOutput,
    [before, after]: [&HostSettings; 2],
    is_repeat: bool,
) -> Result<(), String> {
    // The real error may begin with the operation that has failed.
    let reason = dry_run.err.split_once("error: ").map(|(_, reason)| reason);
    if dry_run.code() != run.code() || reason.is_some_and(|reason| !run.err.contains(reason)) {
        return Err("it ends differently".into());
    }
    let planned = list_file_changes(dry_run);
    if planned != list_file_changes(run) {
        return Err("it lists other changes".into());
    }

    let is_silent = planned.map_or_else(|| dry_run.out.is_empty(), |changes| changes.is_empty());
    if before != after && is_silent {
        return Err("it shows no change".into());
    }
    if is_repeat && !is_silent {
        return Err("it shows a change that does not happen".into());
    }

    for item in list_removed_items(before, after) {
        if [dry_run, run].iter().any(|run| !run.out.contains(item) && !run.err.contains(item)) {
            return Err(format!("it or the command does not print that {item} goes"));
        }
    }
    Ok(())
}

/// The items that the lists of remaining objects have lost, without a prefix length or protocol.
fn list_removed_items(before: &HostSettings, after: &HostSettings) -> Vec<&'static str> {
    let mut removed = Vec::new();
    for (name, options) in after {
        for option in get_object(name).options {
            let is_list = option.values.iter().any(|value| value.contains('+'));
            let Some(former) =
                before.get(name).and_then(|options| options.get(option.key)).filter(|_| is_list)
            else {
                continue;
            };
            let kept = options.get(option.key).unwrap_or(&"");
            let lost = former.split('+').filter(|item| !kept.contains(item));
            removed.extend(lost.filter_map(|item| item.split('/').next()));
        }
    }
    removed
}
