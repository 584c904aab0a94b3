//! A backup restores into each kind of store, with the same URL and credentials or new ones, on a
//! surviving host or a new machine. The other hosts reconnect, and a further host joins.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use serde_json::json;

use super::backups::{back_up, destroy_store, knows, list_daily_backups};
use super::give_back::STORE_HOST;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::plugin::docker_calls::{call_plugin, start_plugin_agent};
use crate::support::RunOutput;
use crate::support::poll::until_within;
use crate::support::server::{Etcd35, TestKvServer};
use Login::{Certificates, Moved, Open, Password, PrefixUser};
use Place::{NewMachine, Survivor};

const FURTHER_HOST: usize = 5;

/// The authentication that an etcd requires. The string is the password, or names the certificates' CA.
#[derive(Clone, Copy, PartialEq)]
enum Login {
    Open,
    Password(&'static str),
    /// A user who may use only `/netpipe/`.
    PrefixUser(&'static str),
    Certificates(&'static str),
    /// The same login at another URL.
    Moved(&'static Login),
}

#[derive(Clone, Copy, PartialEq)]
enum Place {
    Survivor,
    NewMachine,
}

impl Login {
    fn url(self) -> &'static str {
        match self {
            Certificates(_) => "https://192.0.4.2:2379",
            Moved(_) => "http://192.0.4.2:3379",
            _ => "http://192.0.4.2:2379",
        }
    }

    fn without_url(self) -> Self {
        match self {
            Moved(login) => *login,
            _ => self,
        }
    }

    /// The directory with the files that an administrator has for this login.
    fn directory(self, scene: &FabricFixture) -> PathBuf {
        let name = match self {
            Open => "open",
            Moved(login) => return login.directory(scene),
            Password(name) | PrefixUser(name) | Certificates(name) => name,
        };
        scene.host(STORE_HOST).directory().join(name)
    }

    /// Creates the files unless they exist, and returns netpipe's options.
    fn prepare_options(self, scene: &FabricFixture) -> String {
        let (url, directory) = (self.url(), self.directory(scene));
        let path = directory.display();
        match self {
            Open => format!("--kv {url}"),
            Moved(login) => login.prepare_options(scene).replace(login.url(), url),
            Password(password) | PrefixUser(password) => {
                fs::create_dir_all(&directory).unwrap();
                fs::write(directory.join("password"), password).unwrap();
                format!("--kv {url} --kv-user site --kv-password-file {path}/password")
            }
            Certificates(_) => {
                if !directory.exists() {
                    scene.run_until_ok(STORE_HOST, &format!("kv certs {path} --host 192.0.4.2"));
                }
                format!(
                    "--kv {url} --kv-cacert {path}/ca.crt --kv-cert {path}/client.crt \
                     --kv-key {path}/client.key"
                )
            }
        }
    }

    /// Starts an empty etcd, which hosts can reach only once it requires this login.
    fn start_etcd(self, scene: &FabricFixture) -> TestKvServer {
        let options = self.prepare_options(scene);
        let private_url = "http://127.0.0.1:2379";
        let mut etcd = TestKvServer::new(Etcd35, private_url)
            .in_namespaces(scene.host(STORE_HOST).namespaces())
            .with_options("--log-level error --bcrypt-cost 4");

        if let Password(password) | PrefixUser(password) = self.without_url() {
            let role = if self.without_url() == Password(password) { "root" } else { "site" };
            etcd.spawn();
            for line in [
                "user add root:other",
                "user grant-role root root",
                &format!("user add site:{password}"),
                "role add site",
                "role grant-permission site readwrite /netpipe/ --prefix",
                &format!("user grant-role site {role}"),
                "auth enable",
            ] {
                scene.run_until_ok(STORE_HOST, &format!("kv {line} --endpoints {private_url}"));
            }
            etcd.kill();
        }
        if let Certificates(_) = self {
            let path = self.directory(scene).display().to_string();
            etcd = etcd.with_options(format!(
                "--cert-file {path}/server.crt --key-file {path}/server.key \
                 --trusted-ca-file {path}/ca.crt --client-cert-auth"
            ));
        }

        etcd.client = self.url().into();
        etcd.spawn();
        scene.run_until_ok(STORE_HOST, &format!("network list {options}"));
        etcd
    }
}

/// Creates a fabric of `h1` to `hLAST`, with the tenant `acme` and a reservation.
fn create_fabric(scene: &FabricFixture, options: &str, last: usize) {
    let token = scene.init_fabric(options);
    scene.start_agent(1);
    (2..=last).for_each(|number| scene.join_fabric(number, &token));
    scene.add_tenant_network(1, "acme", "");
    scene.run_until_ok(1, "ip reserve acme 10.1.0.200 --note printer");
}

/// Loses `h1` and the store, and restores it. Without `logins`, the store is the fabric's own.
fn restore_after_disaster(logins: Option<(Login, Login)>, place: Place) {
    let scene = FabricFixture::new(FURTHER_HOST);
    let (restorer, other) = (3, 2);
    let last = if place == Survivor { 3 } else { 2 };
    let mut etcd = logins.map(|(old, _)| old.start_etcd(&scene));
    let options = logins.map(|(old, _)| old.prepare_options(&scene));
    create_fabric(&scene, &options.unwrap_or_default(), last);
    if logins.is_none() && place == Survivor {
        scene.await_healthy_with_voters(1, "h1 h2 h3");
    }
    until_within(FAILOVER_TIMEOUT, "there is no daily backup", || {
        !list_daily_backups(&scene, 1).is_empty()
    });
    let file = back_up(&scene, 1);
    let mut containers = vec![scene.start_container(other, "acme", 6)];

    scene.cut_power(1);
    let mut restore = format!("fabric restore {file}");
    if let Some((old, new)) = logins {
        drop(etcd.take());
        etcd = Some(new.start_etcd(&scene));
        if new.without_url() == old && new != old {
            restore = format!("{restore} --kv {}", new.url());
        } else if new != old {
            _ = fs::remove_dir_all(old.directory(&scene));
            restore = format!("{restore} {}", new.prepare_options(&scene));
        }
    } else if place == Survivor {
        destroy_store(&scene, &[2, 3]);
        (2..=3).for_each(|number| scene.start_agent(number));
    }
    scene.netpipe(restorer, &restore).status(0);
    // The hosts use their own copies from here on.
    for name in ["password", "client.key"] {
        if let Some((_, new)) = logins {
            _ = fs::remove_file(new.directory(&scene).join(name));
        }
    }

    scene.start_agent(restorer);
    scene.run_until_ok(restorer, "host del h1");
    let token = scene.run_until_ok(restorer, "fabric token").out;
    scene.join_fabric(FURTHER_HOST, token.trim());
    for (number, last) in [(other, 7), (restorer, 8), (FURTHER_HOST, 9)] {
        containers.push(scene.start_container(number, "acme", last));
    }
    assert_reachability_matrix(&containers);
    scene.run_until_ok(FURTHER_HOST, "ip list").stdout_has("printer").stdout_has("h2/netns:acme-6");
    scene.run_until_ok(other, "status");
    drop(etcd);
}

/// Defines the two rows for each pair of logins before and after the disaster.
macro_rules! rows {
    ($($name:ident: $logins:expr;)*) => {$(
        mod $name {
            use super::*;

            #[test]
            fn on_a_surviving_host() {
                restore_after_disaster($logins, Survivor);
            }

            #[test]
            fn on_a_new_machine() {
                restore_after_disaster($logins, NewMachine);
            }
        }
    )*};
}

rows! {
    own_store: None;
    no_credentials: Some((Open, Open));
    first_password: Some((Open, Password("new")));
    no_more_password: Some((Password("old"), Open));
    same_prefix_user: Some((PrefixUser("old"), PrefixUser("old")));
    new_prefix_user: Some((PrefixUser("old"), PrefixUser("new")));
    same_certificates: Some((Certificates("old"), Certificates("old")));
    new_certificates: Some((Certificates("old"), Certificates("new")));
    new_url: Some((Open, Moved(&Open)));
    new_url_and_same_password: Some((Password("old"), Moved(&Password("old"))));
    new_url_and_new_password: Some((Password("old"), Moved(&Password("new"))));
    first_certificates: Some((Password("old"), Certificates("new")));
    no_more_certificates: Some((Certificates("old"), Moved(&Open)));
}

#[test]
fn new_urls_overrule_the_settings_once_the_former_etcd_is_down() {
    let scene = FabricFixture::new(STORE_HOST);
    let old = Open;
    let mut former_etcd = old.start_etcd(&scene);
    for number in 1..=2 {
        let root = scene.host(number).directory().display();
        scene.run_until_ok(number, &format!("setup --root {root} --kv {}", old.url()));
    }
    create_fabric(&scene, "", 2);
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    let container = scene.start_container(2, "acme", 6);

    let new_url = "http://192.0.3.2:2379";
    let _etcd = scene.spawn_etcd(3, new_url);
    scene.run_until_ok(3, &format!("network list --kv {new_url}"));
    let restore = format!("{restore} --kv {new_url}");
    scene
        .netpipe(1, &restore)
        .status(3)
        .stderr_has("still works at")
        .stderr_has("nothing has changed");

    // The host that was off finds the former etcd running again.
    scene.cut_power(2);
    former_etcd.kill();
    scene.netpipe(1, &restore).status(0);
    former_etcd.spawn();
    scene.start_agent(2);
    knows(&scene, 2, ("membership.json", new_url));

    scene.start_container(1, "acme", 5).assert_reaches(&container);
    scene.run_until_ok(2, "network add later");
    scene.netpipe(1, "network list").stdout_has("later");
    scene.run_until_ok(2, "fabric init");
    scene.run_until_ok(2, "status");
}

#[test]
fn restore_uses_another_etcd_only_with_an_explicit_kv_option() {
    let scene = FabricFixture::new(STORE_HOST);
    let etcd = Open.start_etcd(&scene);
    create_fabric(&scene, &Open.prepare_options(&scene), 1);
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    scene.cut_power(1);
    drop(etcd);

    let other_url = "http://192.0.3.2:2379";
    let _other_etcd = scene.spawn_etcd(3, other_url);
    scene.run_until_ok(3, &format!("network list --kv {other_url}"));
    let root = scene.host(2).directory().display();
    scene.run_until_ok(2, &format!("setup --root {root} --kv {other_url}"));
    scene
        .netpipe(2, &restore)
        .status(3)
        .stderr_has("a different shared store")
        .stderr_has("nothing has changed");
    scene.netpipe(2, format!("{restore} --kv {other_url}")).status(0);
}

#[test]
fn a_repeated_init_follows_an_etcd_that_has_moved_with_its_data() {
    let scene = FabricFixture::new(STORE_HOST);
    let mut etcd = Open.start_etcd(&scene);
    create_fabric(&scene, &Open.prepare_options(&scene), 2);

    let new_url = Moved(&Open).url();
    etcd.kill();
    etcd.client = new_url.into();
    etcd.spawn();
    scene.run_until_ok(1, &format!("fabric init --kv {new_url}"));
    scene.run_until_ok(2, "ip list").stdout_has("printer");
    scene.run_until_ok(2, "network add later");
}

#[test]
fn a_new_machine_takes_the_address_of_a_lost_host_that_the_etcd_still_lists() {
    let mut scene = FabricFixture::new(STORE_HOST);
    let _etcd = Open.start_etcd(&scene);
    create_fabric(&scene, &Open.prepare_options(&scene), 2);
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    let container = scene.start_container(2, "acme", 6);

    scene.cut_power(1);
    scene
        .netpipe(3, format!("{restore} --advertise 192.0.2.2"))
        .status(3)
        .stderr_has("`h2` is running at 192.0.2.2");
    let _lost_machine = scene.wan.replace_host(0, 1500);
    // The etcd counts as in use until the lost manager's lease ends.
    scene.run_until_ok(1, &format!("{restore} --host-name h9")).stderr_has("host del");
    scene.start_agent(1);
    scene.run_until_ok(1, "host del h1");
    scene.start_container(1, "acme", 5).assert_reaches(&container);
}

#[test]
fn container_on_a_restored_machine_gets_its_old_address_by_name() {
    let mut scene = FabricFixture::new(1);
    let request_address = |scene: &FabricFixture, pool: &str, name: &str| {
        let (_agent, socket) = start_plugin_agent(scene.host(1));
        let options = json!({
            "com.docker.network.endpoint.macaddress": "02:00:00:00:00:01",
            "com.docker.network.endpoint.name": name,
        });
        let request = json!({ "PoolID": format!("acme 10.1.0.0/24 - {pool}"), "Options": options });
        let response = call_plugin(&socket, "IpamDriver.RequestAddress", &request);
        assert!(response["Address"].is_string(), "{response}");
        response["Address"].clone()
    };
    scene.init_fabric("");
    scene.add_tenant_network(1, "acme", "");
    let address = request_address(&scene, "aa", "db");
    scene.start_agent(1);
    let file = back_up(&scene, 1);

    scene.cut_power(1);
    let _lost_machine = scene.wan.replace_host(0, 1500);
    scene.netpipe(1, format!("fabric restore {file}")).status(0);
    assert_eq!(request_address(&scene, "bb", "db"), address);
}

#[test]
fn removed_host_reinstated_by_a_restore_is_reported_and_can_be_locked_out() {
    let scene = FabricFixture::new(STORE_HOST);
    let (old, new, last) = (Password("old"), Password("new"), Password("last"));
    let etcd = old.start_etcd(&scene);
    create_fabric(&scene, &old.prepare_options(&scene), 2);
    let file = back_up(&scene, 1);
    scene.kill_host_processes(2);
    scene.run_until_ok(1, "host del h2");

    // Only the lost manager knew of the removal, and the removed host runs again.
    scene.cut_power(1);
    drop(etcd);
    let _etcd = new.start_etcd(&scene);
    scene.start_agent(2);
    scene
        .netpipe(3, format!("fabric restore {file} {}", new.prepare_options(&scene)))
        .status(0)
        .stdout_has("and the hosts h1, h2")
        .stderr_has("get the etcd's new credentials: h1, h2");
    scene.start_agent(3);
    knows(&scene, 2, ("etcd.password", "new"));

    scene.run_until_ok(3, "host del h1");
    scene.run_until_ok(3, "host del h2 --force").stderr_has("change the password");
    let passwd = "kv user passwd site --interactive=false --user root:other --endpoints";
    let passwd = scene.call(STORE_HOST, format!("{passwd} {}", new.url()));
    passwd.stdin_text("last\n").run().status(0);
    scene.run_until_ok(3, &format!("fabric init {}", last.prepare_options(&scene)));

    // Even with a token, and without its own record of the removal, the host gets nothing.
    let token = scene.run_until_ok(3, "fabric token").out;
    scene.kill_host_processes(2);
    _ = fs::remove_file(scene.fabric_file_path(2, "removed.json"));
    scene.netpipe(2, format!("fabric join {}", token.trim())).stderr_has("removed");
    let password = fs::read_to_string(scene.fabric_file_path(2, "etcd.password"));
    assert_eq!(password.unwrap(), "new");
}

#[test]
fn a_record_that_is_deleted_during_a_join_stays_deleted() {
    let scene = FabricFixture::with_joined_hosts(2, 1, "");
    scene.add_tenant_network(1, "emca", "");
    scene.run_until_ok(2, "network add idle");
    scene.add_tenant_network(2, "acme", "");
    let _container = scene.start_container(2, "acme", 6);

    // The stopped manager keeps the joining host waiting, after it has read its records.
    let join = format!("fabric join {}", scene.create_join_token(""));
    let manager_pids = scene.host_pids(1);
    let signal_manager = |signal| manager_pids.iter().for_each(|pid| _ = kill(*pid, signal));
    signal_manager(Signal::SIGSTOP);
    let child = scene.call(2, join).spawn_piped();
    until_within(FAILOVER_TIMEOUT, "the host has not connected", || {
        scene.host(2).sh("ss -Htn dport = :7471").contains("ESTAB")
    });
    scene.netpipe(2, "network del idle").status(0);
    scene.netpipe(2, "detach netns:acme-6").status(0);
    signal_manager(Signal::SIGCONT);
    RunOutput::wait(child, "fabric join", FAILOVER_TIMEOUT).status(0);

    scene.netpipe(2, "network list").stdout_has("acme").stdout_lacks("idle");
    let keys = scene.list_store_keys(1, "");
    assert!(!keys.iter().any(|key| key.contains("acme-6") || key.contains("10.1.0.6")), "{keys:?}");
}

#[test]
fn new_credentials_overrule_the_settings_and_reach_a_host_that_was_off() {
    let scene = FabricFixture::new(STORE_HOST);
    let (old, new) = (Password("old"), PrefixUser("new"));
    let etcd = old.start_etcd(&scene);
    let old_options = old.prepare_options(&scene);
    for number in 1..=2 {
        let root = scene.host(number).directory().display();
        scene.run_until_ok(number, &format!("setup --root {root} {old_options}"));
    }
    create_fabric(&scene, "", 2);
    let put = "kv put services/by-hand 1 --user site:old --endpoints";
    scene.run_until_ok(STORE_HOST, &format!("{put} {}", old.url()));
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    let container = scene.start_container(2, "acme", 6);

    scene.cut_power(2);
    drop(etcd);
    let _etcd = new.start_etcd(&scene);
    let wrong_options = Password("wrong").prepare_options(&scene);
    for options in ["", &wrong_options] {
        scene
            .netpipe(1, format!("{restore} {options}"))
            .status(1)
            .stderr_has("if the etcd has new credentials")
            .stderr_has("nothing has changed");
    }
    scene
        .netpipe(1, format!("{restore} {}", new.prepare_options(&scene)))
        .status(0)
        .stderr_has("`services/` are left out");

    scene.start_agent(2);
    scene.start_container(1, "acme", 5).assert_reaches(&container);
    scene.run_until_ok(2, "network add later");
    scene.run_until_ok(2, "fabric init");
    scene.run_until_ok(2, "status");

    // Replaced credentials can be given again.
    let passwd = "kv user passwd site --interactive=false --user root:other --endpoints";
    let passwd = scene.call(STORE_HOST, format!("{passwd} {}", new.url()));
    passwd.stdin_text("old\n").run().status(0);
    scene.run_until_ok(1, &format!("fabric init {old_options}"));
    scene.netpipe(1, "network add last").status(0);
}

#[test]
fn a_removed_host_gets_no_new_credentials() {
    let scene = FabricFixture::new(STORE_HOST);
    let (old, new) = (Password("old"), Password("new"));
    let etcd = old.start_etcd(&scene);
    create_fabric(&scene, &old.prepare_options(&scene), 3);
    let file = back_up(&scene, 1);
    scene.kill_host_processes(3);
    scene.run_until_ok(1, "host del h3");
    knows(&scene, 2, ("removed.json", "h3"));

    drop(etcd);
    let _etcd = new.start_etcd(&scene);
    let options = new.prepare_options(&scene);
    scene.netpipe(1, format!("fabric restore {file} {options}")).status(0);
    scene.start_agent(3);
    knows(&scene, 3, ("removed.json", "h3"));
    knows(&scene, 2, ("etcd.password", "new"));

    let password = fs::read_to_string(scene.fabric_file_path(3, "etcd.password"));
    assert_eq!(password.unwrap(), "old");
}

#[test]
fn a_repeated_init_gives_the_fabric_new_credentials() {
    let scene = FabricFixture::new(STORE_HOST);
    let (old, new) = (Password("old"), Password("new"));
    let _etcd = old.start_etcd(&scene);
    create_fabric(&scene, &old.prepare_options(&scene), 2);

    let passwd = "kv user passwd site --interactive=false --user root:other --endpoints";
    let passwd = scene.call(STORE_HOST, format!("{passwd} {}", old.url()));
    passwd.stdin_text("new\n").run().status(0);
    scene.run_until_ok(1, &format!("fabric init {}", new.prepare_options(&scene)));

    scene.netpipe(1, "network add first").status(0);
    scene.run_until_ok(2, "network add second");
    scene.run_until_ok(2, "status");
}

#[test]
fn returning_to_etcd_through_a_fabric_revives_no_deleted_records() {
    let scene = FabricFixture::new(STORE_HOST);
    let mut etcd = Open.start_etcd(&scene);
    let root = scene.host(1).directory().display();
    scene.run_until_ok(1, &format!("setup --root {root} --kv {}", Open.url()));
    scene.add_tenant_network(1, "acme", "");
    scene.run_until_ok(1, "network add idle");
    let _containers = [5, 6].map(|last| scene.start_container(1, "acme", last));

    etcd.kill();
    scene.run_until_ok(1, &format!("setup --root {root} --kv embedded"));
    scene.run_until_ok(1, "detach netns:acme-6");
    scene.run_until_ok(1, "network del idle");
    etcd.spawn();
    scene.run_until_ok(STORE_HOST, &format!("network list --kv {}", Open.url()));
    scene.init_fabric(&format!("--kv {}", Open.url()));

    scene.run_until_ok(1, "ip list").stdout_has("acme-5").stdout_lacks("acme-6");
    scene.run_until_ok(1, "network list").stdout_lacks("idle");
    scene.run_until_ok(1, "check");
}
