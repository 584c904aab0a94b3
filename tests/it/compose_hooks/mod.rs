//! Compose hooks declare what a service has, and after `up` of Compose 2 or 5 the host is as the file says.
//!
//! Each test is the function of the same name in a scene of tests/hooks. Its hosts have their own Docker, /etc and agent.

mod choose;
mod random;

use std::env;
use std::path::Path;
use std::time::Duration;

use crate::checkout::{self, repo_root, require_env_var};
use crate::docker::compose::project::{COMPOSE_2_ENV_VAR, COMPOSE_5_ENV_VAR};
use crate::support::{Host, RunOutput, TestCommand, needs};

const ETCD: &str = "NETPIPE_TEST_ETCD35";
const GIT: &str = "NETPIPE_TEST_GIT";
const OLD_PROGRAM: &str = "NETPIPE_TEST_OLD_PROGRAM";

const LONGEST_SCENE: Duration = Duration::from_secs(900);

/// The programs that a scene runs.
pub struct ScenarioPrograms {
    pub netpipe: String,
    /// The variable with the path of Compose.
    pub compose: &'static str,
    /// The variables with the paths of other downloads.
    pub downloads: &'static [&'static str],
}

impl ScenarioPrograms {
    fn run_scene(&self, scene: &str, arguments: &[String]) -> RunOutput {
        self.run_script(&format!("tests/hooks/{scene}.sh"), arguments)
    }

    /// The PID namespace ends all processes that the scene has started.
    pub fn run_script(&self, script: &str, arguments: &[String]) -> RunOutput {
        let mut words = vec!["--pid", "--fork", "--kill-child", "--mount-proc", script];
        words.extend(arguments.iter().map(String::as_str));
        let directory = Path::new(&self.netpipe).parent().unwrap().display();
        let optional = ["NETPIPE_ENGINE_PATH", "NETPIPE_TEST_PIPEWORK"];
        let optional = optional.map(|name| Some((name, env::var_os(name)?)));

        let host = Host::new();
        let call = TestCommand::new(host.namespaces(), "unshare", words.as_slice())
            .current_dir(repo_root())
            .env("PATH", format!("{directory}:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"))
            .env("HOME", host.directory())
            .env("DISPOSABLE_HOST", "yes")
            .env("NETPIPE_TEST_COMPOSE", require_env_var(self.compose))
            .envs(optional.into_iter().flatten())
            .envs(self.downloads.iter().map(|&name| (name, require_env_var(name))));
        RunOutput::wait(call.spawn_piped(), script, LONGEST_SCENE)
    }
}

/// Declares the functions of a scene as tests, once for each version of Compose.
macro_rules! scene_tests {
    ($scene:ident: $($test:ident $(with $download:ident)? $(needs $($feature:literal)+)?,)+) => {
        mod $scene {
            $(mod $test {
                use super::super::*;

                fn run_with(compose: &'static str) {
                    let programs = ScenarioPrograms {
                        netpipe: checkout::netpipe_binary().into(),
                        compose,
                        downloads: &[$($download)?],
                    };
                    if ["bridge", $($($feature),+)?].into_iter().all(needs) {
                        programs.run_scene(stringify!($scene), &[stringify!($test).into()]).status(0);
                    }
                }

                #[test]
                fn compose_2() {
                    run_with(COMPOSE_2_ENV_VAR);
                }

                #[test]
                fn compose_5() {
                    run_with(COMPOSE_5_ENV_VAR);
                }
            })+
        }
    };
}

scene_tests! { operations:
    the_smallest_project_follows_commands_and_edits,
    restarts_keep_each_address,
    each_container_of_a_service_is_attached,
    replicas_in_a_lan_share_one_probe,
    a_static_address_serves_one_container,
    a_failed_hook_leaves_no_replica_unguarded needs "nftables",
    containers_outside_the_project_get_nothing,
    a_service_of_an_inactive_profile_is_attached_when_it_starts,
    down_frees_addresses_and_leaves_tunnels needs "vxlan",
    down_ends_the_hooks_although_up_follows_at_once,
    an_updater_replaces_all_containers_at_once,
    an_updater_empties_the_project_for_a_while,
    a_hook_is_never_a_plain_command,
    a_sidecar_that_starts_without_its_hooks_removes_nothing,
}

scene_tests! { edits:
    what_no_hook_names_is_removed needs "vxlan",
    conflicting_requests_are_replaced_at_once,
    omitted_options_are_removed needs "nftables",
    a_deleted_hook_is_undone_right_after_the_last,
    an_edit_leaves_what_commands_have_set needs "nftables",
    an_exemption_from_port_security_goes_only_with_its_hook needs "nftables_netdev",
    a_moved_container_is_never_in_both_tenants needs "nftables",
    settings_move_between_links,
    a_removed_link_leaves_no_mtu_behind,
    restart_applies_an_edit_too,
    an_access_list_in_a_second_hook_never_lapses needs "nftables",
    an_inserted_hook_and_a_stopped_container_lose_no_address,
    displaced_objects_return_after_a_failure needs "vxlan",
    a_nic_changes_its_kind_of_link needs "macvlan",
    a_nic_keeps_its_link_after_a_failure needs "macvlan",
    the_projects_own_network_gets_another_subnet,
    commands_and_hooks_keep_what_the_other_requests needs "nftables",
    a_deleted_hook_takes_its_guards_from_a_network needs "nftables",
    a_renamed_network_keeps_its_subnet needs "nftables",
    a_renamed_sidecar_replaces_its_hooks,
    two_projects_share_a_tunnel needs "vxlan",
    a_tunnel_of_the_administrator_stays needs "vxlan",
    vlans_follow_the_file needs "vlan_filtering" "gretap",
}

scene_tests! { outages:
    links_outlive_a_reboot_and_a_prune needs "vxlan",
    nothing_is_removed_after_a_failed_hook needs "vxlan",
    a_failed_hook_of_an_attached_up_runs_again,
    a_slow_hook_delays_the_cleanup_and_a_health_check_does_not needs "vxlan",
    the_last_container_can_be_replaced_after_a_prune,
    a_sidecar_that_stops_before_its_cleanup_is_reported,
    an_interrupted_up_removes_nothing,
    compose_counts_the_hooks_of_all_files needs "vxlan",
    the_count_reads_no_variables_and_downloads_nothing,
    without_a_count_status_names_the_leftovers needs "vxlan",
    a_returning_agent_catches_up,
    links_outlive_an_outage_of_etcd with ETCD,
}

scene_tests! { host_files:
    a_routed_tenant_gets_its_router_and_dns needs "nftables",
    a_tenant_of_a_fabric_reaches_the_other_host needs "vxlan" "nftables",
    a_hook_means_the_host_that_had_its_address needs "vxlan" "nftables",
    hooks_find_the_files_of_the_host_and_of_the_sidecar with ETCD,
}

scene_tests! { copies:
    old_examples_work with GIT needs "macvlan",
    the_examples_files_work_without_setup,
    a_copied_sidecar_needs_no_file_on_the_host,
    hooks_work_with_userns_remap,
    a_running_project_survives_the_upgrade with OLD_PROGRAM,
    port_security_outlasts_the_upgrade with OLD_PROGRAM needs "nftables",
    hooks_work_on_a_host_that_joined_a_fabric_earlier with OLD_PROGRAM needs "vxlan" "nftables",
}

scene_tests! { readme:
    the_rows_for_bridges_hooks_etcd_and_tenants_work with ETCD needs "nftables",
    the_rows_for_vlans_and_gre_work needs "vlan_filtering" "vlan" "gretap",
}
