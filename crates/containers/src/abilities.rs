//! A container engine's support for containers that ask for their links, as it reports it.

use std::path::{Path, PathBuf};

use bollard::models::SystemInfo;
use ipnetwork::IpNetwork;

/// Where Podman looks for devices.
const OF_PODMAN: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// An engine's answer to `/info`.
#[derive(Debug, Default, Clone)]
pub struct Abilities {
    pub(super) info: SystemInfo,
    pub(super) is_podman: bool,
}

/// An engine's support for CDI devices.
#[derive(Debug, PartialEq, Eq)]
pub enum Devices {
    /// It reads them in these directories.
    In(Vec<PathBuf>),
    /// It would if its settings said so.
    Off,
    Unknown,
}

impl Abilities {
    pub fn is_podman(&self) -> bool {
        self.is_podman
    }

    /// Whether it has neither an image nor a container.
    pub fn is_blank(&self) -> bool {
        (self.info.images, self.info.containers) == (Some(0), Some(0))
    }

    pub fn data_root(&self) -> Option<PathBuf> {
        self.info.docker_root_dir.as_ref().map(PathBuf::from)
    }

    pub fn is_snap(&self) -> bool {
        self.data_root()
            .is_some_and(|it| it.starts_with("/var/snap"))
    }

    pub fn id(&self) -> &str {
        self.info.id.as_deref().unwrap_or_default()
    }

    /// The `default-address-pools` of its settings, each with the prefix length of its subnets.
    pub fn address_pools(&self) -> Vec<(IpNetwork, u8)> {
        let all = self.info.default_address_pools.iter().flatten();
        all.filter_map(|pool| {
            Some((
                pool.base.as_ref()?.parse().ok()?,
                pool.size?.try_into().ok()?,
            ))
        })
        .collect()
    }

    fn version(&self) -> &str {
        self.info.server_version.as_deref().unwrap_or_default()
    }

    /// The engine with its version.
    pub fn name(&self) -> String {
        let name = if self.is_podman() { "Podman" } else { "Docker" };
        format!("{name} {}", self.version()).trim().to_owned()
    }

    pub fn devices(&self) -> Devices {
        let read = self.info.cdi_spec_dirs.iter().flatten();
        let read: Vec<_> = read.map(PathBuf::from).collect();
        let major = self.version().split('.').next();
        let major: u32 = major.and_then(|text| text.parse().ok()).unwrap_or_default();
        match (self.is_podman(), read.is_empty()) {
            (true, _) => Devices::In(OF_PODMAN.map(PathBuf::from).to_vec()),
            (false, false) => Devices::In(read),
            (false, true) if major >= 25 => Devices::Off,
            (false, true) => Devices::Unknown,
        }
    }

    /// The program of a runtime in the engine's settings.
    pub fn runtime(&self, name: &str) -> Option<&Path> {
        let found = self.info.runtimes.as_ref()?.get(name)?;
        Some(found.path.as_deref().unwrap_or_default().as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::{Abilities, Devices};

    #[test]
    fn engines_differ_in_what_they_do_with_devices() {
        let etc = || Devices::In(vec!["/etc/cdi".into()]);
        let podman = || Devices::In(vec!["/etc/cdi".into(), "/var/run/cdi".into()]);
        for (text, name, devices) in [
            (
                r#"{"ServerVersion": "28.5.1", "CDISpecDirs": ["/etc/cdi"]}"#,
                "Docker 28.5.1",
                etc(),
            ),
            (
                r#"{"ServerVersion": "26.1.5+dfsg1", "CDISpecDirs": []}"#,
                "Docker 26.1.5+dfsg1",
                Devices::Off,
            ),
            (
                r#"{"ServerVersion": "20.10.24", "Runtimes": null}"#,
                "Docker 20.10.24",
                Devices::Unknown,
            ),
            (r#"{"ServerVersion": "4.3.1"}"#, "Podman 4.3.1", podman()),
        ] {
            let info = serde_json::from_str(text).unwrap();
            let is_podman = name.starts_with("Podman");
            let told = Abilities { info, is_podman };
            assert_eq!((told.name().as_str(), told.devices()), (name, devices));
        }
    }

    #[test]
    fn a_runtime_is_found_by_its_name() {
        let text = r#"{"Runtimes": {"runc": {"path": "runc"}, "io.containerd.runc.v2": {}}}"#;
        let told = Abilities {
            info: serde_json::from_str(text).unwrap(),
            is_podman: false,
        };
        assert_eq!(told.runtime("runc"), Some("runc".as_ref()));
        assert_eq!(told.runtime("netpipe"), None);
    }
}
