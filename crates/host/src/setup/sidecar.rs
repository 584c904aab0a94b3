//! The files of the sidecar that Compose projects extend, with this host's paths.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::files::read;
use super::{Change, Places, Step};
use netpipe_base::Result;
use netpipe_context::{Context, HostOptions};
use netpipe_spec::OvsdbRemote;

/// Hosts without a setup copy these two files.
const DEFINITION: &str = include_str!("../../../../examples/compose/provider/netpipe.yaml");
const SCRIPT: &str = include_str!("../../../../examples/compose/provider/netpipe-hook");

/// Tells netpipe's files from an administrator's own of the same names.
const MARK: &str = "# `netpipe setup` writes this file, and overwrites any changes.\n";

const SETTINGS_DIRECTORY: &str = "/etc/netpipe";

/// The places on the host that hooks need.
struct SidecarPaths {
    program: PathBuf,
    settings: PathBuf,
    state_dir: PathBuf,
    engine: PathBuf,
    /// Further files and directories, each with its path in the sidecar.
    others: BTreeSet<(PathBuf, PathBuf)>,
}

pub(super) fn list_files(places: &Places) -> [PathBuf; 2] {
    ["compose.yaml", "compose-hook"].map(|name| places.root.join("etc/netpipe").join(name))
}

fn is_foreign(path: &Path) -> bool {
    !read(path).is_ok_and(|text| text.is_none_or(|text| text.contains(MARK)))
}

pub(super) fn plan_install(
    ctx: &Context,
    options: &HostOptions,
    places: &Places,
    program: &Path,
) -> Result<Vec<Step>> {
    let definition = render_definition(&find_paths(ctx, options, places, program));
    let script = SCRIPT.replacen('\n', &format!("\n{MARK}"), 1);

    let mut steps = Vec::new();
    for (path, text) in list_files(places).into_iter().zip([definition, script]) {
        if is_foreign(&path) {
            ctx.warn(format!(
                "`{}` is not netpipe's file; to use Compose hooks, move it and run `netpipe setup` again",
                path.display()
            ));
            steps.push(Step::of(path, Change::Kept));
        } else {
            steps.push(Step::write(path, text)?);
        }
    }
    Ok(steps)
}

pub(super) fn plan_removal(places: &Places) -> impl Iterator<Item = Step> {
    list_files(places)
        .into_iter()
        .filter(|path| !is_foreign(path))
        .map(Step::remove)
}

fn find_paths(
    ctx: &Context,
    options: &HostOptions,
    places: &Places,
    program: &Path,
) -> SidecarPaths {
    let remote = &options.remote;
    let credentials = [
        &remote.kv_cacert,
        &remote.kv_cert,
        &remote.kv_key,
        &remote.kv_password_file,
    ];
    let engine = options
        .engine
        .as_deref()
        .map(|url| PathBuf::from(url.trim_start_matches("unix://")));
    let mut needed = Vec::from_iter(credentials.into_iter().flatten().cloned());

    if let Some(store) = ctx.records.remote() {
        let tls = &store.access.tls;
        needed.extend(
            [&tls.ca, &tls.cert, &tls.key]
                .into_iter()
                .flatten()
                .cloned(),
        );
        let urls = store.urls();
        needed.extend(
            urls.iter()
                .filter_map(|url| url.strip_prefix("unix://"))
                .map(PathBuf::from),
        );
        if tls.ca.is_none() && urls.iter().any(|url| url.starts_with("https:")) {
            let bundles = [
                "/etc/ssl/certs/ca-certificates.crt",
                "/etc/pki/tls/certs/ca-bundle.crt",
            ];
            needed.extend(
                bundles
                    .map(PathBuf::from)
                    .into_iter()
                    .find(|path| path.exists()),
            );
        }
    }
    needed.extend(
        engine
            .clone()
            .filter(|path| path != Path::new("/var/run/docker.sock")),
    );
    if let OvsdbRemote::Unix(socket) = ctx.ovs_db()
        && socket.exists()
    {
        needed.push(socket);
    }

    let mounted = [Path::new(SETTINGS_DIRECTORY), &ctx.state_dir];
    // An image's files will be at the root.
    let is_image = !places.is_host && options.state_dir.is_none();
    SidecarPaths {
        program: program.to_owned(),
        settings: if is_image {
            SETTINGS_DIRECTORY.into()
        } else {
            places.root.join("etc/netpipe")
        },
        state_dir: ctx.state_dir.clone(),
        engine: engine.unwrap_or_else(|| "/var/run/docker.sock".into()),
        others: needed
            .into_iter()
            .filter_map(|path| plan_mount(path, &mounted))
            .collect(),
    }
}

/// The mount by which the sidecar finds a file; none if the `mounted` directories have the file. The engine resolves
/// the source at each start, so hooks always see a renewed certificate.
fn plan_mount(path: PathBuf, mounted: &[&Path]) -> Option<(PathBuf, PathBuf)> {
    let is_mounted = |path: &Path| mounted.iter().any(|directory| path.starts_with(directory));
    if !is_mounted(&path) {
        return Some((path.clone(), path));
    }

    // A symbolic link may lead out of those directories.
    let mut parts = path
        .ancestors()
        .filter(|part| part.parent().is_some_and(is_mounted));
    parts.find_map(|link| {
        let target = link.parent()?.join(link.read_link().ok()?);
        (!is_mounted(&target.canonicalize().ok()?)).then(|| (link.to_owned(), target))
    })
}

/// A path as a YAML string in which Compose expands no variable.
fn quote_path(path: &Path) -> String {
    serde_json::Value::from(path.to_string_lossy().replace('$', "$$")).to_string()
}

/// The example's definition, up to its volumes, followed by those of this host.
fn render_definition(paths: &SidecarPaths) -> String {
    let common = DEFINITION
        .split("    volumes:\n")
        .next()
        .unwrap_or_default();
    let script = paths.settings.join("compose-hook");
    let fixed = [
        (&paths.program, Path::new("/usr/local/bin/netpipe")),
        (&script, Path::new("/usr/local/sbin/netpipe")),
        (&paths.engine, Path::new("/var/run/docker.sock")),
        (&paths.settings, Path::new(SETTINGS_DIRECTORY)),
        (&paths.state_dir, paths.state_dir.as_path()),
    ];
    let others = paths
        .others
        .iter()
        .map(|(source, target)| (source, target.as_path()));

    let mut text = format!("{MARK}{common}    volumes:\n");
    for (source, target) in fixed.into_iter().chain(others) {
        let _ = writeln!(
            text,
            "      - {{ type: bind, source: {}, target: {}, read_only: {} }}",
            quote_path(source),
            quote_path(target),
            *source != paths.state_dir
        );
    }
    text + "    environment: [NETPIPE_LOG]\n"
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::{SidecarPaths, plan_mount, render_definition};

    #[test]
    fn only_files_outside_the_mounted_directories_get_a_mount() {
        let root = tempfile::tempdir().unwrap();
        let [settings, pki] = ["settings", "pki"].map(|name| root.path().join(name));
        for directory in [&settings, &pki] {
            std::fs::create_dir(directory).unwrap();
        }
        symlink(&pki, settings.join("tls")).unwrap();

        let plan = |path| plan_mount(path, &[&settings]);
        assert_eq!(plan(settings.join("ca.crt")), None);
        assert_eq!(
            plan(pki.join("ca.crt")),
            Some((pki.join("ca.crt"), pki.join("ca.crt")))
        );
        assert_eq!(
            plan(settings.join("tls/ca.crt")),
            Some((settings.join("tls"), pki))
        );
    }

    #[test]
    fn the_definition_has_the_hosts_paths_as_text() {
        let text = render_definition(&SidecarPaths {
            program: "/opt/$a: \"b\"/netpipe".into(),
            settings: "/etc/netpipe".into(),
            state_dir: "/srv/state".into(),
            engine: "/var/run/docker.sock".into(),
            others: [].into(),
        });

        assert_eq!(text.matches("volumes:").count(), 1, "{text}");
        assert!(
            text.contains(r#"source: "/opt/$$a: \"b\"/netpipe""#),
            "{text}"
        );
        assert!(
            text.contains(r#"target: "/srv/state", read_only: false"#),
            "{text}"
        );
    }
}
