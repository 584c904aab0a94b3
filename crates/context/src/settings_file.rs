//! Reads the host's settings file, `/etc/netpipe/netpipe.toml`.
//!
//! Engines and systemd run netpipe without the user's options or environment, so `netpipe setup`
//! saves the options there. Each top-level key is named after a global option, and is checked by
//! that option's parser. An ignored typo could send a host to the wrong store, so unknown keys, and
//! keys that would have no effect, are errors that name the line.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use nix::unistd::geteuid;
use serde_json::Value;
use toml_edit::{Document, Item, Key, TableLike};

use crate::options::HostGlobalOptions;
use netpipe_base::{Error, Result, ResultExt as _, command, decode_text, file, path_word};
use netpipe_containers::engine_socket;
use netpipe_spec::options::{JsonOptionValue, SettableOptions as _};
use netpipe_spec::{escape_and_truncate, find_similar_name};
use netpipe_store::server_flags::{FLAGS, FlagValueKind, find_flag_definition};

/// The path of the settings file, relative to the system root.
pub const SETTINGS_FILE: &str = "etc/netpipe/netpipe.toml";

/// The path of netpipe's CDI (Container Device Interface) spec file, relative to the system root.
pub const CDI_SPEC_FILE: &str = "etc/cdi/netpipe.json";

/// The name of a symlink in the state directory. The symlink points to the CDI spec file that
/// `setup` wrote for that directory.
pub const CDI_SPEC_SYMLINK: &str = "devices";

pub const MEMBER_TOML_TABLE: &str = "member";

const MAX_FILE_BYTES: u64 = 64 << 10;

/// Values of `netpipe kv serve` options, keyed by the option names shown in the help.
pub type KvServeSettings = BTreeMap<&'static str, String>;

/// The parsed settings of a host. All options are unset if the host has none.
#[derive(Debug, Clone, Default)]
pub struct SettingsFile {
    pub path: PathBuf,
    /// The contents of the settings file. `None` if no file applies, for example because it does
    /// not exist.
    pub text: Option<String>,
    pub options: HostGlobalOptions,
    pub member: Option<KvServeSettings>,
    /// Where each global option was set, as `FILE:LINE` or `FILE`, keyed by option name.
    pub option_sources: BTreeMap<String, String>,
}

/// Returns the system root whose settings file applies: `NETPIPE_SETUP_ROOT`, else the root saved
/// in the state directory, else `/`.
///
/// `setup --root` saves the root because container engines call hooks without the user's
/// environment variables.
pub fn resolve_setup_root(state_dir: Option<&Path>) -> PathBuf {
    std::env::var_os("NETPIPE_SETUP_ROOT")
        .filter(|root| !root.is_empty())
        .map(PathBuf::from)
        .or_else(|| read_saved_setup_root(state_dir?))
        .unwrap_or_else(|| "/".into())
}

/// Returns the system root under which `setup` configured a state directory, or `None` if no root
/// was saved or the root no longer has an `etc` directory.
pub fn read_saved_setup_root(state_dir: &Path) -> Option<PathBuf> {
    let cdi_spec_path = fs::read_link(state_dir.join(CDI_SPEC_SYMLINK)).ok()?;
    // The CDI spec is three levels below the root: `etc/cdi/netpipe.json`.
    let root = cdi_spec_path.ancestors().nth(3)?;
    root.join("etc").is_dir().then(|| root.to_owned())
}

/// Returns the program and the options of the first hook in the text of a CDI spec.
pub fn parse_hook_command_in_cdi_spec(spec_text: &str) -> Option<(PathBuf, Vec<String>)> {
    let spec: Value = serde_json::from_str(spec_text).ok()?;
    let hook = &spec["devices"][0]["containerEdits"]["hooks"][0];
    // The first two arguments are `netpipe hook`.
    let args = hook["args"].as_array()?.iter().skip(2);
    let options = args.filter_map(|arg| Some(arg.as_str()?.to_owned()));
    Some((hook["path"].as_str()?.into(), options.collect()))
}

pub fn is_path_option(key: &str) -> bool {
    let has_path_suffix = ["-dir", "-file", "-cacert"].iter().any(|suffix| key.ends_with(suffix));
    has_path_suffix || key.ends_with("kv-cert") || key.ends_with("kv-key")
}

impl SettingsFile {
    /// Loads the settings file under `root`. If the file does not exist, takes the options from the
    /// hook in the CDI spec, so that commands use the same store as the containers' starts.
    pub fn load_from_root(root: &Path) -> Result<Self> {
        let path = root.join(SETTINGS_FILE);
        match read_settings_text(&path)? {
            Some(text) => Self::parse(path, text),
            None => Ok(Self::from_cdi_spec(path, &root.join(CDI_SPEC_FILE))),
        }
    }

    /// Takes the options from the hook's arguments in the CDI spec, skipping invalid ones. `path`
    /// is where the missing settings file would be.
    fn from_cdi_spec(path: PathBuf, cdi_spec_path: &Path) -> Self {
        let mut file = Self { path, ..Self::default() };
        let spec_text = fs::read_to_string(cdi_spec_path).unwrap_or_default();
        let hook_args =
            parse_hook_command_in_cdi_spec(&spec_text).map_or_default(|(_, hook_args)| hook_args);

        // The arguments come in pairs, such as `--state-dir /srv/netpipe`. `--engine` stays unset
        // if it merely names a default socket.
        for [option, value] in hook_args.as_chunks().0 {
            let key = option.trim_start_matches('-');
            let value = value.as_str();
            let is_default_engine = key == "engine" && engine_socket::is_default_socket_url(value);
            // Ignore a state directory that does not exist here: netpipe may run in a container
            // that has the host's state directory mounted at the default path.
            let is_missing_state_dir = key == "state-dir" && !Path::new(value).exists();
            if is_default_engine || is_missing_state_dir {
                continue;
            }

            let set_result = file.set_option(key, &value.into());
            if set_result.is_ok() {
                let source = cdi_spec_path.display().to_string();
                file.option_sources.insert(key.into(), source);
            }
        }

        file
    }

    /// Parses the text of the settings file at `path`. An error names the file and the line.
    pub fn parse(path: PathBuf, text: String) -> Result<Self> {
        let mut file = Self { path, ..Self::default() };
        let source = SourceText { shown_path: file.path.display().to_string(), text: &text };
        // The TOML parser's message may have several lines. Join them, so that the error fits on
        // one.
        let document = Document::parse(text.as_str()).map_err(|error| {
            let message = error.message().lines().collect::<Vec<_>>().join(", ");
            source.prefix_error_with_file_and_line(
                &Error::usage(message),
                source.line_number_of_span(error.span()),
            )
        })?;

        // Every top-level key other than `[member]` is a global option. Remember each one's line,
        // because the check for missing prerequisites comes after all are known.
        let mut line_by_option = BTreeMap::new();
        for (key, item) in document.iter() {
            if key == MEMBER_TOML_TABLE
                && let Some(table) = item.as_table_like()
            {
                file.member = Some(file.parse_kv_serve_settings_table(table, &source)?);
            } else {
                let line = source.line_number_of_span(document.key(key).and_then(Key::span));
                file.parse_and_set_global_option(key, item, &source, line)?;
                line_by_option.insert(key, line);
            }
        }
        check_prerequisites(&line_by_option, &source)?;

        file.text = Some(text);
        Ok(file)
    }

    fn parse_kv_serve_settings_table(
        &self,
        table: &dyn TableLike,
        source: &SourceText<'_>,
    ) -> Result<KvServeSettings> {
        let mut member = KvServeSettings::new();
        for (key, item) in table.iter() {
            let line = source.line_number_of_span(table.key(key).and_then(Key::span));
            let (name, value) = self
                .toml_item_to_json(key, item)
                .and_then(|value| parse_kv_serve_option(key, &value))
                .map_err(|error| source.prefix_error_with_file_and_line(&error, line))?;
            member.insert(name, value);
        }
        Ok(member)
    }

    fn parse_and_set_global_option(
        &mut self,
        key: &str,
        item: &Item,
        source: &SourceText<'_>,
        line: usize,
    ) -> Result<()> {
        let locate = |error: Error| source.prefix_error_with_file_and_line(&error, line);
        let value = self.toml_item_to_json(key, item).map_err(locate)?;
        self.set_option(key, &value).map_err(locate)?;
        self.option_sources.insert(key.into(), format!("{}:{line}", source.shown_path));
        Ok(())
    }

    /// Converts a TOML value to JSON, the form in which `set_option` takes values. Accepts a
    /// string, an integer, a boolean, or a list of those.
    ///
    /// A relative path is resolved against the settings file's directory, because hooks and
    /// services run in other working directories.
    fn toml_item_to_json(&self, key: &str, item: &Item) -> Result<Value> {
        let directory = self.path.parent().unwrap_or(Path::new("/"));
        let scalar_to_json = |value: &toml_edit::Value| match value.as_str() {
            Some(text) if is_path_option(key) && !text.is_empty() => {
                directory.join(text).to_str().map(Value::from)
            }
            Some(text) => Some(text.into()),
            None => (value.as_integer().map(Value::from)).or(value.as_bool().map(Value::from)),
        };

        let value = match item.as_array() {
            Some(array) => array.iter().map(scalar_to_json).collect(),
            None => item.as_value().and_then(scalar_to_json),
        };
        value.ok_or_else(|| {
            Error::usage(format!(
                "`{}` is not a string, a number or a list",
                escape_and_truncate(key)
            ))
            .with_hint(format!("the only table is `[{MEMBER_TOML_TABLE}]`"))
        })
    }

    /// Sets the global option that `key` names, using the same parser as the command line's
    /// `--<KEY>`.
    fn set_option(&mut self, key: &str, value: &Value) -> Result<()> {
        let command = HostGlobalOptions::augment_args(Command::new("netpipe"));
        let mut args = command.get_arguments();
        let Some(arg) = args.find(|arg| arg.get_long() == Some(key)) else {
            let known_keys = command.get_arguments().filter_map(|arg| arg.get_long());
            return Err(unknown_setting_error(key, known_keys));
        };

        self.options.set_option(arg, &mut JsonOptionValue { arg, key, value })?;
        self.validate_option(key, value)
    }

    fn validate_option(&self, key: &str, value: &Value) -> Result<()> {
        // The engine's URL and the list of store members are evaluated just for their errors, so
        // that a mistake is reported with its line.
        match (key, value.as_str()) {
            ("engine", Some(url)) => engine_socket::find(Some(url)).map(drop),
            ("kv", _) => self.options.remote.member_urls().map(drop),
            ("kv-user", Some(user)) if user.contains(':') => Err(Error::usage(
                "a password cannot be stored in this world-readable file",
            )
            .with_hint(
                "put it into a file that only root can read, and set `kv-password-file` to that \
                 file",
            )),
            _ => Ok(()),
        }
    }
}

struct SourceText<'a> {
    shown_path: String,
    text: &'a str,
}

impl SourceText<'_> {
    /// Returns the number of the line in which `span` starts, or 1 if there is no span.
    fn line_number_of_span(&self, span: Option<std::ops::Range<usize>>) -> usize {
        let preceding_bytes = self.text.bytes().take(span.map_or(0, |span| span.start));
        1 + preceding_bytes.filter(|byte| *byte == b'\n').count()
    }

    fn prefix_error_with_file_and_line(&self, error: &Error, line: usize) -> Error {
        let shown_path = &self.shown_path;
        let mut located_error = Error::usage(format!("`{shown_path}`, line {line}: {error}"));
        for hint in error.hints() {
            located_error = located_error.with_hint(hint);
        }
        located_error.with_hint("correct the file; nothing was changed")
    }
}

/// Fails if an option would have no effect without another one that the file lacks.
fn check_prerequisites(
    line_by_option: &BTreeMap<&str, usize>,
    source: &SourceText<'_>,
) -> Result<()> {
    for (key, line) in line_by_option {
        for prerequisite in list_prerequisite_keys(key) {
            if !line_by_option.contains_key(prerequisite) {
                let error = Error::usage(format!("`{key}` needs `{prerequisite}`"));
                return Err(source.prefix_error_with_file_and_line(&error, *line));
            }
        }
    }
    Ok(())
}

/// Returns the keys that must also be set for `key` to have any effect.
fn list_prerequisite_keys(key: &str) -> &'static [&'static str] {
    match key {
        "kv-cert" => &["kv", "kv-key"],
        "kv-key" => &["kv", "kv-cert"],
        "kv-password-file" => &["kv", "kv-user"],
        _ if key.starts_with("kv-") => &["kv"],
        _ => &[],
    }
}

fn unknown_setting_error<'a>(key: &str, known_keys: impl Iterator<Item = &'a str>) -> Error {
    let error = Error::usage(format!("unknown setting `{}`", escape_and_truncate(key)));
    match find_similar_name(key, known_keys) {
        Some(similar_key) => error.with_hint(format!("did you mean `{similar_key}`?")),
        None => error.with_hint("the settings have the names of the options, without the dashes"),
    }
}

/// Parses an entry of the `[member]` table into a `netpipe kv serve` option name and value. Refuses
/// an option that must not apply at every start of the member.
pub fn parse_kv_serve_option(key: &str, value: &Value) -> Result<(&'static str, String)> {
    let flag = find_flag_definition(key)
        .ok_or_else(|| unknown_setting_error(key, FLAGS.iter().map(|flag| flag.display_name())))?;
    // Turn the value into the text that the command line would have: a string without its quotes,
    // and a list with commas.
    let value_to_text =
        |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
    let text = match value {
        Value::Array(items) => items.iter().map(value_to_text).collect::<Vec<_>>().join(","),
        value => value_to_text(value),
    };

    if flag.kind == FlagValueKind::Switch && text.parse::<bool>().is_err() {
        return Err(Error::usage(format!("`{key}` must be true or false")));
    }
    if flag.name == "force-new-cluster" && text == "true" {
        let message = "`force-new-cluster` would drop the other members at every start";
        return Err(
            Error::usage(message).with_hint("give it once: netpipe kv serve --force-new-cluster")
        );
    }

    Ok((flag.display_name(), text))
}

/// Reads the settings file. Returns `None` if it is missing, or if this process is not root and
/// lacks permission to read it.
fn read_settings_text(path: &Path) -> Result<Option<String>> {
    let shown_path = path.display();
    let error_context = || format!("cannot read `{shown_path}`");
    let file = match fs::File::open(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        // Non-root users have their own state directories and stores, so they do not need a
        // settings file that they cannot read.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !geteuid().is_root() => {
            return Ok(None);
        }
        file => file.or_fail_with(error_context)?,
    };

    let metadata = file.metadata().or_fail_with(error_context)?;
    // Refuse a regular file in which any user could change the settings. A device such as
    // `/dev/null` is exempt.
    let is_world_writable = metadata.permissions().mode() & 0o002 != 0;
    if metadata.is_file() && is_world_writable {
        let message = format!("`{shown_path}` is refused, because it is world-writable");
        return Err(Error::usage(message).with_hint(format!(
            "review it, and then run: {}",
            command!("chmod go-w", path_word(path))
        )));
    }

    // Read one byte more than the limit, to tell a file that is too long from one that just fits.
    let bytes =
        file::read_stream_truncated(file, MAX_FILE_BYTES + 1).or_fail_with(error_context)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let message = format!("`{shown_path}` is longer than {} KiB", MAX_FILE_BYTES >> 10);
        return Err(Error::usage(message));
    }

    decode_text(bytes, &shown_path.to_string()).map(Some)
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::SettingsFile;

    fn parse(text: &str) -> Result<SettingsFile, String> {
        SettingsFile::parse("/etc/n/n.toml".into(), text.into()).map_err(|error| {
            assert_eq!(error.exit_code(), 2);
            format!("{error}; {}", error.hints().join("; "))
        })
    }

    #[test]
    fn the_keys_are_the_global_options() {
        let text = "kv = ['a:1', 'b:2']\r\nkv-cacert = 'tls/ca.crt'\r\nkv-timeout = 7\r\n";
        let file = parse(text).unwrap();

        let remote = file.options.remote.shared_store_config().unwrap().unwrap();
        assert_eq!(remote.access.endpoints.len(), 2);
        assert_eq!(remote.access.tls.ca, Some("/etc/n/tls/ca.crt".into()));
        assert_eq!(remote.access.request_timeout.as_secs(), 7);
        assert_eq!(file.option_sources["kv-timeout"], "/etc/n/n.toml:3");
        assert_eq!(file.member, None);
    }

    #[test]
    fn a_mistake_is_refused_with_its_line() {
        for (text, expected) in [
            ("\nkv = https://a:1", "line 2: "),
            ("kv = 'a:1'\n\nkv = 'b:1'", "line 3: duplicate key"),
            ("#\nkv_cert = 'a'", "line 2: unknown setting `kv_cert`; did you mean `kv-cert`?"),
            ("kv = 'ftp://a'", "line 1: option `kv`: "),
            ("kv = ['embedded', 'a:1']", "line 1: `embedded` cannot be combined"),
            ("kv = 'a:1'\nkv-timeout = 0", "line 2: option `kv-timeout`: 0 is not in"),
            ("kv = 'a:1'\nkv-timeout = 1.5", "line 2: `kv-timeout` is not a string"),
            (
                "kv = 'a:1'\nkv-user = 'a:b'",
                "line 2: a password cannot be stored in this world-readable file",
            ),
            ("kv = 'a:1'\nkv-cert = 'c'", "line 2: `kv-cert` needs `kv-key`"),
            ("\nkv-prefix = '/a'", "line 2: `kv-prefix` needs `kv`"),
            ("engine = 'tcp://a:1'", "line 1: engine `tcp://a:1` is not a unix socket"),
            ("state-dir = ''", "line 1: the option `state-dir` must be a string"),
            ("host-name = true", "line 1: the option `host-name` must be a string"),
            ("\n[store]\nkv = 'a:1'", "line 2: `store` is not a string, a number or a list"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(&format!("`/etc/n/n.toml`, {expected}")), "{error}");
        }
    }

    #[test]
    fn a_member_has_the_options_of_kv_serve() {
        let text = "[member]\nlisten-client-urls = ['a', 'b']\ninsecure = true\nkey-file = 'k'";
        let member = parse(text).unwrap().member.unwrap();
        let pairs: Vec<_> = member.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(pairs, ["insecure=true", "key-file=/etc/n/k", "listen-client=a,b"]);

        for (text, expected) in [
            ("[member]\n\nnmae = 'a'", "line 3: unknown setting `nmae`"),
            ("[member]\ninsecure = 'yes'", "line 2: `insecure` must be true or false"),
            ("[member]\nforce-new-cluster = true", "line 2: `force-new-cluster` would"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
