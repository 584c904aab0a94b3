//! After a change from A to B, the host equals a fresh host that was given B.

mod attach_rules;
mod command;
mod histories;
mod machine;
mod object;
mod repeats;
mod state;
mod table;

use std::collections::BTreeSet;

use crate::support::{Host, needs};
use machine::{ChangeFixture, ChangeMethod};
use object::TestObjectSpec;
use state::StateLineCounts;
use table::{ChangeCaseGroup, NON_SETTING_OPTIONS};

/// A module for each group, so that the groups run in parallel and under the kernel that they need.
macro_rules! groups {
    ($($name:ident: $group:ident),* $(,)?) => {
        const GROUPS: &[&ChangeCaseGroup] = &[$(&table::$group),*];

        mod options {
            $(#[test]
            fn $name() {
                let group = &super::table::$group;
                super::check_rows(group, &[group.faulted, group.rows].concat(), super::change_option);
            })*
        }

        mod faults {
            $(#[test]
            fn $name() {
                let group = &super::table::$group;
                super::check_rows(group, group.faulted, super::break_changes);
            })*
        }
    };
}

groups! {
    on_a_bridge: ON_BRIDGE,
    with_ipv6: WITH_IPV6,
    in_a_tenant: IN_TENANT,
    macvlan: MACVLAN,
    moved_nic: MOVED_NIC,
    veth_pair: VETH_PAIR,
    dhcp: DHCP,
    on_open_vswitch: ON_OVS,
    in_a_vlan: IN_VLAN,
    in_a_vlan_of_a_nic: IN_NIC_VLAN,
    bridge: BRIDGE,
    vlan_bridge: VLAN_BRIDGE,
    ovs_bridge: OVS_BRIDGE,
    vxlan: VXLAN,
    ovs_tunnel: OVS_TUNNEL,
    gretap: GRETAP,
    routed_gre: ROUTED_GRE,
    lan_network: LAN_NETWORK,
    tenant_network: TENANT_NETWORK,
    empty_network: EMPTY_NETWORK,
    shared_attachment: SHARED_ATTACHMENT,
    shared_network: SHARED_NETWORK,
}

/// A row's options at one step, and the state of a fresh host that was given them.
struct State {
    options: &'static str,
    fresh: StateLineCounts,
}

impl State {
    fn new(group: &ChangeCaseGroup, options: &'static str) -> Result<Self, String> {
        let fresh =
            ChangeFixture::with_objects(group, ChangeMethod::Command, options)?.read_state();
        Ok(Self { options, fresh })
    }
}

type RowCheck = fn(&ChangeCaseGroup, &[&State]) -> Result<(), String>;

/// Reports all failed rows at once. NETPIPE_TEST_ROW selects the rows that contain its text.
fn check_rows(group: &ChangeCaseGroup, rows: &[&'static str], check: RowCheck) {
    if !group.features.iter().all(|feature| needs(feature)) {
        return;
    }
    assert!(!rows.is_empty());
    let selected = std::env::var("NETPIPE_TEST_ROW").unwrap_or_default();
    let base = State::new(group, "").unwrap();

    let mut failures = Vec::new();
    for row in rows.iter().filter(|row| row.contains(&selected)) {
        let states = row.split(" > ").map(|options| State::new(group, options));
        let checked = states.collect::<Result<Vec<_>, _>>().and_then(|states| {
            let path = Vec::from_iter([&base].into_iter().chain(&states).chain([&base]));
            check(group, &path)
        });
        failures.extend(checked.err().map(|why| format!("ROW {row}: {why}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn change_option(group: &ChangeCaseGroup, path: &[&State]) -> Result<(), String> {
    if path.iter().all(|state| state.fresh == path[0].fresh) {
        return Err("the compared facts do not show this option".into());
    }

    for way in [ChangeMethod::Command, ChangeMethod::Apply] {
        let machine = ChangeFixture::with_objects(group, way, "")?;
        for [from, to] in path.array_windows() {
            change_once(&machine, from, to)
                .map_err(|why| format!("{way:?} to `{}`: {why}", to.options))?;
        }
    }
    Ok(())
}

fn change_once(machine: &ChangeFixture<'_>, from: &State, to: &State) -> Result<(), String> {
    machine.dry_run_command(to.options).run().into_result()?;
    machine.expect_state(&from.fresh, "after the dry run")?;

    machine.change_command(to.options).run().into_result()?;
    machine.expect_state(&to.fresh, "after the change")?;
    machine.command("check").run().into_result()?;
    machine.expect_no_change(to.options)?;

    machine.reboot_copy()?.expect_state(&to.fresh, "after a reboot and a repair")
}

fn break_changes(group: &ChangeCaseGroup, path: &[&State]) -> Result<(), String> {
    for [from, to] in path.array_windows() {
        let machine = ChangeFixture::with_objects(group, ChangeMethod::Command, from.options)?;
        let mut step = 1;
        while break_step(&machine, from, to, step)
            .map_err(|why| format!("step {step} to `{}`: {why}", to.options))?
        {
            step += 1;
        }
        if step == 1 {
            return Err(format!("the change to `{}` has no step", to.options));
        }
    }
    Ok(())
}

/// Returns whether the change has that many steps. If so, the machine ends as it began.
fn break_step(
    machine: &ChangeFixture<'_>,
    from: &State,
    to: &State,
    step: u32,
) -> Result<bool, String> {
    let run_with = |fault: &str| {
        let change = machine.change_command(to.options);
        change.inject_fault(&format!("{fault}:{step}")).run()
    };
    let change_back = || {
        machine.change_command(from.options).run().into_result()?;
        machine.expect_state(&from.fresh, "after the change back")
    };

    let killed = run_with("kill");
    if killed.signal().is_none() {
        return killed.into_result().map(|()| false);
    }
    machine.change_command(to.options).run().into_result()?;
    machine.expect_state(&to.fresh, "after a kill and a repeat")?;
    change_back()?;

    run_with("kill");
    machine.command("check --repair").run().into_result()?;
    machine.command("gc").run().into_result()?;
    if let Err(not_old) =
        machine.expect_state(&from.fresh, "after a kill and a repair, not the old host")
    {
        machine.expect_state(&to.fresh, &format!("{not_old}\nnor the new one"))?;
        change_back()?;
    }

    if run_with("fail").code() == Some(0) {
        // Only the cleanup after the change has failed, and the command has warned of that.
        machine.command("gc").run().into_result()?;
        machine.expect_state(&to.fresh, "after a failed cleanup")?;
        change_back()?;
    }
    machine.expect_state(&from.fresh, "after a failure")?;
    Ok(true)
}

/// The options of a command's help that no row of these groups sets.
fn find_options_without_row(noun: &str, groups: &[&ChangeCaseGroup]) -> Vec<String> {
    let mut covered = BTreeSet::from_iter(NON_SETTING_OPTIONS.split_whitespace());
    for group in groups {
        if TestObjectSpec::parse(group.subject, "").noun == noun {
            let rows = group.rows.iter().chain(group.faulted);
            let words = rows.flat_map(|row| row.split(' '));
            covered.extend(words.filter_map(|word| word.split('=').next()));
        }
    }

    let help = Host::new().netpipe([noun, "add", "--help"]).status(0).out;
    let mut missing = Vec::new();
    let mut heading = "";
    for line in help.lines() {
        if line.starts_with(char::is_uppercase) {
            heading = line;
        }
        // clap leaves six columns for the short form.
        let option = line.get(6..).and_then(|rest| rest.strip_prefix("--"));
        let option = option.and_then(|rest| rest.split([' ', '[']).next());
        if !["Global options:", "Examples:"].contains(&heading) {
            missing.extend(option.filter(|it| !covered.contains(it)).map(str::to_owned));
        }
    }
    missing
}

#[test]
fn change_table_covers_every_option() {
    for noun in ["attach", "bridge", "network", "tunnel"] {
        assert_eq!(find_options_without_row(noun, GROUPS), [""; 0], "{noun}");
        assert!(find_options_without_row(noun, &[]).len() > 5, "{noun}");
    }
}
