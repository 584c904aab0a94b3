//! The scenes of tests/lan and tests/guards. Each test is the function of the same name.

use crate::checkout;
use crate::compose_hooks::ScenarioPrograms;
use crate::docker::compose::project::{COMPOSE_2_ENV_VAR, COMPOSE_5_ENV_VAR};
use crate::support::needs;

const OLD_PROGRAM: &str = "NETPIPE_TEST_OLD_PROGRAM";
const PODMAN: &str = "NETPIPE_TEST_PODMAN5";
const ROUTERS: &str = "NETPIPE_TEST_ROUTERS";

fn run_scene(script: &str, function: &str, downloads: &'static [&'static str], features: &[&str]) {
    let has_compose_5 = downloads.contains(&COMPOSE_5_ENV_VAR);
    let programs = ScenarioPrograms {
        netpipe: checkout::netpipe_binary().into(),
        compose: if has_compose_5 { COMPOSE_5_ENV_VAR } else { COMPOSE_2_ENV_VAR },
        downloads,
    };
    if needs("bridge") && features.iter().all(|feature| needs(feature)) {
        programs.run_script(script, &[function.into()]).status(0);
    }
}

macro_rules! scene_tests {
    ($module:ident = $script:literal needs $($feature:literal)+: $($test:ident $(with $($download:ident)+)?,)+) => {
        mod $module {
            const FEATURES: &[&str] = &[$($feature),+];

            $(#[test]
            fn $test() {
                super::run_scene($script, stringify!($test), &[$($(super::$download),+)?], FEATURES);
            })+
        }
    };
}

scene_tests! { comparison = "tests/lan/compare.sh" needs "macvlan" "nftables":
    each_difference_has_a_reason,
    each_entry_point_does_what_the_table_says with PODMAN,
}

scene_tests! { lan = "tests/lan/cases.sh" needs "macvlan" "nftables":
    a_docker_container_keeps_its_lease_at_a_restart,
    a_podman_container_keeps_its_lease_at_a_restart with PODMAN,
    a_renewal_leaves_a_vpn_its_default_route,
    a_failed_pipework_leaves_a_new_container_its_links,
    detaching_several_interfaces_releases_each_lease,
    podman_tells_dhcp_the_host_name with PODMAN,
    names_resolve_after_the_host_gets_another_address,
    podmans_names_resolve_after_the_host_gets_another_address with PODMAN,
    a_removed_container_does_not_hide_a_machine_of_the_lan,
    pipework_gives_a_new_container_only_the_address_it_names,
    pipework_leaves_a_container_the_ipv6_of_the_lan,
    attach_leaves_the_hosts_bridge_its_mac,
    take_address_works_with_the_ipv6_routes_of_networkd,
    status_warns_that_a_device_ignores_mac_address,
    the_podman_recipe_for_devices_resolves_names with PODMAN,
}

scene_tests! { inside = "tests/guards/inside.sh" needs "macvlan" "nftables":
    containers_of_commands_own_their_inside,
    containers_of_docker_own_their_inside,
    containers_of_cni_own_their_inside,
    containers_of_podman_own_their_inside with PODMAN,
    an_owner_neither_loses_its_changes_to_a_request_nor_blocks_one,
    no_change_leads_an_owner_past_its_tunnel,
    only_a_repair_of_the_inside_leads_past_a_tunnel,
    a_vpn_sidecar_that_ends_opens_no_way_around_it,
    the_capability_counts_as_the_engine_has_granted_it,
    a_restarted_owner_is_configured_again,
    a_new_agent_leaves_an_owner_alone,
    openvpn_keeps_its_default_route with ROUTERS,
    an_interface_that_frr_shuts_down_stays_down with ROUTERS,
}

scene_tests! { isolation = "tests/guards/isolation.sh" needs "macvlan" "nftables":
    lists_hold_whatever_a_container_changes,
    port_security_holds_whatever_a_container_changes,
}

scene_tests! { engines = "tests/guards/engines.sh" needs "nftables":
    dockers_container_file_has_another_name,
    dockers_labels_have_another_name,
    dockers_image_store_has_another_name,
    dockers_options_file_has_another_name,
    podman_has_another_name with PODMAN,
    podmans_fields_have_other_names with PODMAN,
    podmans_database_has_another_name with PODMAN,
    podmans_field_for_shared_networks_has_another_name with PODMAN,
    a_tenant_reaches_no_network_of_a_podman_without_rules with PODMAN,
}

scene_tests! { networks = "tests/guards/networks.sh" needs "nftables":
    each_entry_point_gives_a_vlans_container_the_same with PODMAN,
    plain_networks_outlast_an_upgrade_and_a_rollback with PODMAN OLD_PROGRAM,
    compose_declares_a_plain_network,
    compose_5_declares_a_plain_network with COMPOSE_5_ENV_VAR,
}

scene_tests! { names = "tests/guards/names.sh" needs "nftables" "vxlan":
    a_second_up_does_not_split_a_database,
    no_entry_point_splits_a_name with PODMAN,
    a_name_that_is_split_already_keeps_leading_to_the_first,
    a_container_that_never_had_a_name_does_not_block_it,
}

scene_tests! { guards = "tests/guards/cases.sh" needs "nftables" "vxlan":
    a_tenant_reaches_no_network_of_a_docker_without_rules,
    an_empty_bridge_of_docker_is_closed_and_the_users_own_is_open,
    an_empty_bridge_is_open_on_a_host_without_docker,
    an_empty_bridge_is_open_beside_a_docker_with_rules,
    an_empty_bridge_of_docker_without_ipv4_and_ip6tables_is_closed,
    docker_28_decides_what_its_own_networks_allow,
    a_pre_start_hook_has_the_lists_of_its_service with COMPOSE_5_ENV_VAR,
    a_list_holds_on_dockers_bridge,
    a_killed_detach_leaves_no_way_into_the_next_container,
    a_killed_change_of_a_service_leaves_no_flow_at_the_old_backend,
    a_killed_change_of_an_exit_leaves_no_flow_at_the_old_address,
    a_killed_drain_leaves_no_flow_at_a_backend,
    a_stopped_database_stays_its_projects_after_many_jobs,
    services_of_finished_jobs_do_not_use_up_a_network,
    the_manual_lists_each_file_of_the_state_directory,
    daily_backups_survive_three_crashes_of_the_store,
    status_names_a_container_that_a_restored_snapshot_has_cut_off,
}
