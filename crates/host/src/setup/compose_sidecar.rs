//! Writes `/etc/netpipe/compose.yaml`, the sidecar that Compose projects extend to run hooks. It is
//! the example of the source tree with this host's paths. netpipe recognises its own file by a
//! comment, and leaves an administrator's alone.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::files::read_if_exists;
use super::{SetupFileChangeKind, SetupFileStep, SetupPaths};
use netpipe_base::Result;
use netpipe_context::{Context, HostGlobalOptions};

/// The example sidecar definition. On a host without `netpipe setup`, users copy this file.
const COMPOSE_YAML_TEMPLATE: &str =
    include_str!("../../../../examples/compose/provider/netpipe.yaml");

/// The comment that distinguishes netpipe's generated files from an administrator's files of the
/// same names.
const GENERATED_FILE_COMMENT: &str =
    "# `netpipe setup` writes this file, and overwrites any changes.\n";

const SETTINGS_DIRECTORY: &str = "/etc/netpipe";

/// The host paths that the sidecar mounts for its hooks.
struct SidecarPaths {
    program: PathBuf,
    /// The directory with netpipe's settings.
    settings: PathBuf,
    state_dir: PathBuf,
    /// The container engine's socket.
    engine: PathBuf,
}

/// Returns the definition's path, and that of a script which existing sidecars may mount. They could
/// not start without it, so only an uninstall removes it.
pub(super) fn sidecar_file_paths(paths: &SetupPaths) -> [PathBuf; 2] {
    ["compose.yaml", "compose-hook"].map(|name| paths.root.join("etc/netpipe").join(name))
}

/// Returns whether a file is unreadable, or exists without netpipe's comment.
fn is_foreign_file(path: &Path) -> bool {
    match read_if_exists(path) {
        Ok(Some(text)) => !text.contains(GENERATED_FILE_COMMENT),
        Ok(None) => false,
        Err(_) => true,
    }
}

/// Plans writing the sidecar's definition. Warns about a file that is not netpipe's, and keeps it.
pub(super) fn plan_install(
    ctx: &Context,
    options: &HostGlobalOptions,
    paths: &SetupPaths,
    program: &Path,
) -> Result<Vec<SetupFileStep>> {
    let [path, _] = sidecar_file_paths(paths);
    if is_foreign_file(&path) {
        ctx.warn(format!(
            "`{}` is not netpipe's file; to use Compose hooks, move it and run `netpipe setup` again",
            path.display()
        ));
        return Ok(vec![SetupFileStep::new(path, SetupFileChangeKind::Kept)]);
    }

    let definition = render_compose_yaml(&host_paths_to_mount(ctx, options, paths, program));
    Ok(vec![SetupFileStep::plan_write(path, definition)?])
}

pub(super) fn plan_removal(paths: &SetupPaths) -> impl Iterator<Item = SetupFileStep> {
    let [definition, script] = sidecar_file_paths(paths);
    std::iter::once(definition)
        .chain(script.exists().then_some(script))
        .filter(|path| !is_foreign_file(path))
        .map(SetupFileStep::plan_remove)
}

fn host_paths_to_mount(
    ctx: &Context,
    options: &HostGlobalOptions,
    paths: &SetupPaths,
    program: &Path,
) -> SidecarPaths {
    let engine =
        options.engine.as_deref().map(|url| PathBuf::from(url.trim_start_matches("unix://")));

    // For a system image at `/mnt`, the sidecar must mount `/etc/netpipe` and not
    // `/mnt/etc/netpipe`, because the image's files will be at `/` once it boots.
    let is_image = !paths.is_host && options.state_dir.is_none();
    SidecarPaths {
        program: program.to_owned(),
        settings: if is_image { SETTINGS_DIRECTORY.into() } else { paths.root.join("etc/netpipe") },
        state_dir: ctx.state_dir.clone(),
        engine: engine.unwrap_or_else(|| "/var/run/docker.sock".into()),
    }
}

/// Quotes a path as a YAML string in which Compose expands no variables.
fn quote_path_for_compose_yaml(path: &Path) -> String {
    serde_json::Value::from(path.to_string_lossy().replace('$', "$$")).to_string()
}

/// Renders the example's definition up to its volumes, followed by this host's volumes.
fn render_compose_yaml(paths: &SidecarPaths) -> String {
    let common = COMPOSE_YAML_TEMPLATE.split("    volumes:\n").next().unwrap_or_default();
    let volumes = [
        (&paths.program, Path::new("/usr/local/bin/netpipe")),
        (&paths.engine, Path::new("/var/run/docker.sock")),
        (&paths.settings, Path::new(SETTINGS_DIRECTORY)),
        (&paths.state_dir, paths.state_dir.as_path()),
    ];

    let mut text = format!("{GENERATED_FILE_COMMENT}{common}    volumes:\n");
    for (source, target) in volumes {
        let _ = writeln!(
            text,
            "      - {{ type: bind, source: {}, target: {}, read_only: {} }}",
            quote_path_for_compose_yaml(source),
            quote_path_for_compose_yaml(target),
            *source != paths.state_dir
        );
    }
    text + "    environment: [NETPIPE_LOG, NETPIPE_SIDECAR=hook, NETPIPE_SIDECAR_SCRIPT=builtin]\n"
}

#[cfg(test)]
mod tests {
    use super::{SidecarPaths, render_compose_yaml};

    #[test]
    fn the_definition_has_the_hosts_paths_as_text() {
        let text = render_compose_yaml(&SidecarPaths {
            program: "/opt/$a: \"b\"/netpipe".into(),
            settings: "/etc/netpipe".into(),
            state_dir: "/srv/state".into(),
            engine: "/var/run/docker.sock".into(),
        });

        assert_eq!(text.matches("volumes:").count(), 1, "{text}");
        assert!(text.contains(r#"source: "/opt/$$a: \"b\"/netpipe""#), "{text}");
        assert!(text.contains(r#"target: "/srv/state", read_only: false"#), "{text}");
    }
}
