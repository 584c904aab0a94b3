//! What a container engine reports about itself, as in `docker info`.

use std::path::{Path, PathBuf};

use bollard::models::SystemInfo;
use ipnetwork::IpNetwork;

/// The directories in which Podman looks for CDI device specifications.
const PODMAN_CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

const FIRST_DOCKER_VERSION_WITH_CDI: u32 = 25;

#[derive(Debug, Default, Clone)]
pub struct EngineInfo {
    pub(super) info: SystemInfo,
    pub(super) is_podman: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum CdiSupport {
    /// The engine reads CDI specifications from these directories.
    EnabledIn(Vec<PathBuf>),
    /// The engine supports CDI, but its configuration does not enable it.
    Off,
    /// The engine is a Docker version before 25, or its version is unknown.
    Unknown,
}

impl EngineInfo {
    pub fn is_podman(&self) -> bool {
        self.is_podman
    }

    pub fn has_no_images_or_containers(&self) -> bool {
        (self.info.images, self.info.containers) == (Some(0), Some(0))
    }

    pub fn data_root(&self) -> Option<PathBuf> {
        self.info.docker_root_dir.as_ref().map(PathBuf::from)
    }

    /// Returns whether Docker was installed as a snap, which shows in the location of its data.
    pub fn is_snap(&self) -> bool {
        self.data_root().is_some_and(|root| root.starts_with("/var/snap"))
    }

    pub fn id(&self) -> &str {
        self.info.id.as_deref().unwrap_or_default()
    }

    /// Returns the engine's `default-address-pools`, each with the prefix length of the subnets
    /// taken from it.
    pub fn address_pools(&self) -> Vec<(IpNetwork, u8)> {
        self.info
            .default_address_pools
            .iter()
            .flatten()
            .filter_map(|pool| {
                Some((pool.base.as_ref()?.parse().ok()?, pool.size?.try_into().ok()?))
            })
            .collect()
    }

    fn version(&self) -> &str {
        self.info.server_version.as_deref().unwrap_or_default()
    }

    /// Returns the engine's name and version, such as `Docker 28.5.1`.
    pub fn name_with_version(&self) -> String {
        let name = if self.is_podman() { "Podman" } else { "Docker" };
        format!("{name} {}", self.version()).trim().to_owned()
    }

    pub fn cdi_support(&self) -> CdiSupport {
        let spec_dirs: Vec<_> =
            self.info.cdi_spec_dirs.iter().flatten().map(PathBuf::from).collect();
        let major: u32 =
            self.version().split('.').next().and_then(|text| text.parse().ok()).unwrap_or_default();

        if self.is_podman() {
            CdiSupport::EnabledIn(PODMAN_CDI_DIRS.map(PathBuf::from).to_vec())
        } else if !spec_dirs.is_empty() {
            CdiSupport::EnabledIn(spec_dirs)
        } else if major >= FIRST_DOCKER_VERSION_WITH_CDI {
            CdiSupport::Off
        } else {
            CdiSupport::Unknown
        }
    }

    /// Returns the executable of the named OCI runtime, or `None` if the engine has no such
    /// runtime. The path is empty if the engine reports none.
    pub fn runtime_path(&self, name: &str) -> Option<&Path> {
        let runtime = self.info.runtimes.as_ref()?.get(name)?;
        Some(runtime.path.as_deref().unwrap_or_default().as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::{CdiSupport, EngineInfo};

    #[test]
    fn engines_differ_in_what_they_do_with_devices() {
        let etc = || CdiSupport::EnabledIn(vec!["/etc/cdi".into()]);
        let podman = || CdiSupport::EnabledIn(vec!["/etc/cdi".into(), "/var/run/cdi".into()]);
        for (text, name, cdi_support) in [
            (r#"{"ServerVersion": "28.5.1", "CDISpecDirs": ["/etc/cdi"]}"#, "Docker 28.5.1", etc()),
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
            let engine_info = EngineInfo { info, is_podman };
            assert_eq!(
                (engine_info.name_with_version().as_str(), engine_info.cdi_support()),
                (name, cdi_support)
            );
        }
    }

    #[test]
    fn a_runtime_is_found_by_its_name() {
        let text = r#"{"Runtimes": {"runc": {"path": "runc"}, "io.containerd.runc.v2": {}}}"#;
        let engine_info =
            EngineInfo { info: serde_json::from_str(text).unwrap(), is_podman: false };
        assert_eq!(engine_info.runtime_path("runc"), Some("runc".as_ref()));
        assert_eq!(engine_info.runtime_path("netpipe"), None);
    }
}
