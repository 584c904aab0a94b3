//! Decides whether and how `netpipe fabric add` or `netpipe fabric upgrade` may install netpipe on
//! a host.
//!
//! The decisions rest on the host's `DeployHostFacts`, so this module performs no I/O. In error
//! messages, "it" is the host that is being checked.

use std::collections::BTreeMap;

use super::binaries::InstallMethod;
use super::host_facts::{DEFAULT_PROGRAM_PATH, DeployHostFacts};
use super::release::VERSION;
use netpipe_base::{Error, Result, ShellCommand, command};
use netpipe_registry::outdated_hosts::parse_release_numbers;
use netpipe_spec::{HexBytes32, escape_and_truncate};

/// The fabric and its hosts, as seen from this host.
#[derive(Default)]
pub struct KnownFabricHosts {
    /// The fabric's id; `None` if the fabric has not been created yet.
    pub id: Option<HexBytes32>,
    /// This host's machine id, in the form of [`DeployHostFacts::machine`].
    pub machine: String,
    pub name: String,
    /// Each fabric host's number, by host name.
    pub hosts: BTreeMap<String, u16>,
}

impl KnownFabricHosts {
    /// Returns whether the host and the fabric agree that it is in this fabric, and on its number.
    fn contains_host(&self, facts: &DeployHostFacts) -> bool {
        let Some((fabric_id, host_number)) = facts.fabric else {
            return false;
        };
        self.id == Some(fabric_id) && self.hosts.get(&facts.name) == Some(&host_number)
    }

    /// Checks that a host can be added, and returns whether it must join; false means that it is
    /// already in the fabric. `earlier_hosts` are the labels and facts of the hosts that precede it
    /// on the command line.
    pub fn validate_host_and_tell_if_it_must_join(
        &self,
        facts: &DeployHostFacts,
        earlier_hosts: &[(&str, &DeployHostFacts)],
    ) -> Result<bool> {
        self.require_distinct_machine(facts, earlier_hosts)?;
        if self.contains_host(facts) {
            return Ok(false);
        }

        // A host may still believe that it is in this fabric, for example after a power cut during
        // a join. That is no conflict: the installer then leaves the fabric first.
        if let Some((fabric_id, _)) = facts.fabric
            && Some(fabric_id) != self.id
        {
            return Err(Error::conflict("it is in another fabric")
                .with_hint("run `netpipe fabric leave` there first"));
        }

        self.require_unused_name(facts, earlier_hosts)?;
        if !facts.has_engine {
            return Err(Error::failed("it has neither Docker nor Podman")
                .with_hint("install one of them there, for example with `apt install docker.io`"));
        }
        Ok(true)
    }

    fn require_distinct_machine(
        &self,
        facts: &DeployHostFacts,
        earlier_hosts: &[(&str, &DeployHostFacts)],
    ) -> Result<()> {
        if facts.machine == self.machine {
            return Err(Error::usage("it is this host").with_hint("list only the other hosts"));
        }
        if let Some((label, _)) =
            earlier_hosts.iter().find(|(_, earlier_facts)| earlier_facts.machine == facts.machine)
        {
            let message = format!("it is the same machine as `{label}`");
            return Err(Error::usage(message).with_hint("list each host once"));
        }

        Ok(())
    }

    fn require_unused_name(
        &self,
        facts: &DeployHostFacts,
        earlier_hosts: &[(&str, &DeployHostFacts)],
    ) -> Result<()> {
        let name = escape_and_truncate(&facts.name);
        let rename_hint = "rename one of the two, for example with `hostnamectl set-hostname NAME`";

        if facts.name == self.name {
            let message = format!("it has the same host name as this host, `{name}`");
            return Err(Error::conflict(message).with_hint(rename_hint));
        }
        if self.hosts.contains_key(&facts.name) {
            let message = format!("the fabric already has a host named `{name}`");
            let remove_hint = format!(
                "if this machine replaces that host: {}",
                command!("netpipe host del").operand(&facts.name)
            );
            return Err(Error::conflict(message).with_hint(rename_hint).with_hint(remove_hint));
        }
        if let Some((label, _)) =
            earlier_hosts.iter().find(|(_, earlier_facts)| earlier_facts.name == facts.name)
        {
            let message = format!("the list already has a host named `{name}`, which is `{label}`");
            return Err(Error::conflict(message).with_hint(rename_hint));
        }

        Ok(())
    }

    pub fn require_expected_host(&self, name: &str, facts: &DeployHostFacts) -> Result<()> {
        if facts.name == name && self.contains_host(facts) {
            return Ok(());
        }

        let option = ShellCommand::default().option("--ssh", Some(format!("{name}=USER@HOST")));
        let actual_name = escape_and_truncate(&facts.name);
        Err(Error::conflict(format!("the destination is another machine, named `{actual_name}`"))
            .with_hint(format!("specify the right one: {option}")))
    }
}

pub fn reject_downgrade(version: &str) -> Result<()> {
    if parse_release_numbers(version) <= parse_release_numbers(VERSION) {
        return Ok(());
    }

    let version = escape_and_truncate(version);
    let message = format!("it has netpipe {version}, which is newer than {VERSION}");
    Err(Error::conflict(message).with_hint(format!("install netpipe {version} on this host first")))
}

/// Chooses how to install the binaries on a host. `is_package` means that they were extracted from
/// a Debian package.
pub fn choose_install_method(facts: &DeployHostFacts, is_package: bool) -> Result<InstallMethod> {
    match preferred_install_method(facts, is_package)? {
        InstallMethod::Copy(path) if facts.is_read_only => {
            let message = format!("`{}` is on a read-only file system", path.display());
            Err(Error::failed(message).with_hint(
                "make it writable, or install the programs in another directory there and run \
                 `netpipe setup`",
            ))
        }
        method => Ok(method),
    }
}

/// Chooses the install method without regard to a read-only file system.
fn preferred_install_method(facts: &DeployHostFacts, is_package: bool) -> Result<InstallMethod> {
    if !facts.has_systemd {
        return Err(Error::failed("it does not run systemd").with_hint(
            "install netpipe there by hand, and keep `netpipe agent` running; `netpipe \
                 fabric join` adds the host",
        ));
    }

    let Some(installed) = &facts.installed else {
        return Ok(if is_package && facts.accepts_package {
            InstallMethod::Package
        } else {
            InstallMethod::Copy(DEFAULT_PROGRAM_PATH.into())
        });
    };

    reject_downgrade(&installed.version)?;
    let path = installed.path.clone();
    if installed.is_same {
        return Ok(InstallMethod::Keep(path));
    }
    if !installed.is_packaged {
        return Ok(InstallMethod::Copy(path));
    }

    // A Debian package owns the installed program, so only an uploaded package may replace it.
    if facts.has_package {
        Ok(InstallMethod::Package)
    } else if installed.version == VERSION {
        Ok(InstallMethod::Keep(path))
    } else {
        let version = escape_and_truncate(&installed.version);
        Err(Error::conflict(format!("it has netpipe {version} from a Debian package")).with_hint(
            format!("pass the package of {VERSION} with --from, or install that package there"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::super::host_facts::InstalledProgram;
    use super::*;

    const FABRIC_ID: HexBytes32 = HexBytes32([1; 32]);

    fn sample_fabric() -> KnownFabricHosts {
        KnownFabricHosts {
            id: Some(FABRIC_ID),
            machine: "m1".into(),
            name: "h1".into(),
            hosts: [("h1".into(), 1), ("h2".into(), 2)].into(),
        }
    }

    fn sample_host_facts(
        name: &str,
        machine: &str,
        fabric: Option<(HexBytes32, u16)>,
    ) -> DeployHostFacts {
        DeployHostFacts {
            name: name.into(),
            machine: machine.into(),
            fabric,
            has_systemd: true,
            has_engine: true,
            accepts_package: true,
            ..DeployHostFacts::default()
        }
    }

    #[test]
    fn only_a_new_machine_with_a_new_name_joins() {
        let first = sample_host_facts("h3", "m3", None);
        let decide = |facts: &DeployHostFacts| {
            sample_fabric().validate_host_and_tell_if_it_must_join(facts, &[("first", &first)])
        };
        assert!(decide(&sample_host_facts("h4", "m4", None)).unwrap());
        assert!(decide(&sample_host_facts("h4", "m4", Some((FABRIC_ID, 7)))).unwrap());
        assert!(!decide(&sample_host_facts("h2", "m2", Some((FABRIC_ID, 2)))).unwrap());

        let mut without_engine = sample_host_facts("h4", "m4", None);
        without_engine.has_engine = false;
        for (facts, expected_message) in [
            (sample_host_facts("h1", "m1", Some((FABRIC_ID, 1))), "is this host"),
            (sample_host_facts("h3", "m3", None), "same machine as `first`"),
            (sample_host_facts("h1", "m4", None), "same host name as this host"),
            (sample_host_facts("h3", "m4", None), "the list already has"),
            (sample_host_facts("h2", "m4", None), "the fabric already has"),
            (sample_host_facts("h2", "m4", Some((FABRIC_ID, 7))), "the fabric already has"),
            (sample_host_facts("h2", "m4", Some((HexBytes32([2; 32]), 2))), "another fabric"),
            (without_engine, "neither Docker nor Podman"),
        ] {
            let error = decide(&facts).unwrap_err().to_string();
            assert!(error.contains(expected_message), "{error}");
        }
    }

    #[test]
    fn an_upgrade_needs_the_very_host() {
        let is_h2 = |facts| sample_fabric().require_expected_host("h2", &facts).is_ok();
        assert!(is_h2(sample_host_facts("h2", "m", Some((FABRIC_ID, 2)))));
        assert!(!is_h2(sample_host_facts("h1", "m", Some((FABRIC_ID, 1)))));
        assert!(!is_h2(sample_host_facts("h2", "m", None)));
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        for version in ["", "0.2.0", "0.2.99", VERSION] {
            reject_downgrade(version).unwrap();
        }
        assert!(reject_downgrade("100.0.0-rc.1").is_err());
    }

    #[test]
    fn only_dpkg_replaces_a_packaged_program() {
        let mut facts = sample_host_facts("h", "m", None);
        assert_eq!(
            choose_install_method(&facts, false).unwrap(),
            InstallMethod::Copy(DEFAULT_PROGRAM_PATH.into())
        );
        assert_eq!(choose_install_method(&facts, true).unwrap(), InstallMethod::Package);

        let keep = InstallMethod::Keep("/p".into());
        let copy = InstallMethod::Copy("/p".into());
        for (version, is_packaged, is_same, has_package, expected) in [
            ("0.2.0", false, false, true, Some(copy)),
            ("0.2.0", true, false, true, Some(InstallMethod::Package)),
            ("0.2.0", true, false, false, None),
            (VERSION, true, false, false, Some(keep.clone())),
            (VERSION, true, true, true, Some(keep)),
            ("100.0.0", false, false, false, None),
        ] {
            facts.has_package = has_package;
            facts.installed = Some(InstalledProgram {
                path: "/p".into(),
                version: version.into(),
                is_packaged,
                is_same,
                is_running: true,
            });
            assert_eq!(choose_install_method(&facts, has_package).ok(), expected, "{facts:?}");
        }
    }
}
