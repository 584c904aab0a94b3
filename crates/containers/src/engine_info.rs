//! A container engine's support for containers that ask for their links, as it reports it.

use std::path::{Path, PathBuf};

use bollard::models::SystemInfo;
use ipnetwork::IpNetwork;

/// Where Podman looks for devices.
const PODMAN_CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// An engine's answer to `/info`.
#[derive(Debug, Default, Clone)]
pub struct EngineInfo {
    pub(super) info: SystemInfo,
    pub(super) is_podman: bool,
}

/// An engine's support for CDI devices.
#[derive(Debug, PartialEq, Eq)]
pub enum CdiSupport {
    /// It reads them in these directories.
    In(Vec<PathBuf>),
    /// It would if its settings said so.
    Off,
    Unknown,
}

impl EngineInfo {
    pub fn is_podman(&self) -> bool {
        self.is_podman
    }

    /// Whether it has neither an image nor a container.
    pub fn has_no_images_or_containers(&self) -> bool {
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
    pub fn name_with_version(&self) -> String {
        let name = if self.is_podman() { "Podman" } else { "Docker" };
        format!("{name} {}", self.version()).trim().to_owned()
    }

    pub fn cdi_support(&self) -> CdiSupport {
        let read = self.info.cdi_spec_dirs.iter().flatten();
        let read: Vec<_> = read.map(PathBuf::from).collect();
        let major = self.version().split('.').next();
        let major: u32 = major.and_then(|text| text.parse().ok()).unwrap_or_default();
        match (self.is_podman(), read.is_empty()) {
            (true, _) => CdiSupport::In(PODMAN_CDI_DIRS.map(PathBuf::from).to_vec()),
            (false, false) => CdiSupport::In(read),
            (false, true) if major >= 25 => CdiSupport::Off,
            (false, true) => CdiSupport::Unknown,
        }
    }

    /// The program of a runtime in the engine's settings.
    pub fn runtime_path(&self, name: &str) -> Option<&Path> {
        let found = self.info.runtimes.as_ref()?.get(name)?;
        Some(found.path.as_deref().unwrap_or_default().as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::{CdiSupport, EngineInfo};

    #[test]
    fn engines_differ_in_what_they_do_with_devices() {
        let etc = || CdiSupport::In(vec!["/etc/cdi".into()]);
        let podman = || CdiSupport::In(vec!["/etc/cdi".into(), "/var/run/cdi".into()]);
        for (text, name, devices) in [
            (
                r#"{"ServerVersion": "28.5.1", "CDISpecDirs": ["/etc/cdi"]}"#,
                "Docker 28.5.1",
                etc(),
            ),
            (
                r#"{"ServerVersion": "26.1.5+dfsg1", "CDISpecDirs": []}"#,
                "Docker 26.1.5+dfsg1",
                CdiSupport::Off,
            ),
            (
                r#"{"ServerVersion": "20.10.24", "Runtimes": null}"#,
                "Docker 20.10.24",
                CdiSupport::Unknown,
            ),
            (r#"{"ServerVersion": "4.3.1"}"#, "Podman 4.3.1", podman()),
        ] {
            let info = serde_json::from_str(text).unwrap();
            let is_podman = name.starts_with("Podman");
            let told = EngineInfo { info, is_podman };
            assert_eq!(
                (told.name_with_version().as_str(), told.cdi_support()),
                (name, devices)
            );
        }
    }

    #[test]
    fn a_runtime_is_found_by_its_name() {
        let text = r#"{"Runtimes": {"runc": {"path": "runc"}, "io.containerd.runc.v2": {}}}"#;
        let told = EngineInfo {
            info: serde_json::from_str(text).unwrap(),
            is_podman: false,
        };
        assert_eq!(told.runtime_path("runc"), Some("runc".as_ref()));
        assert_eq!(told.runtime_path("netpipe"), None);
    }
}
