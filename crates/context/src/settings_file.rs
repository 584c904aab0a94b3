//! The host's file of settings: the global options by their names, and a member's in `[member]`.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use nix::unistd::geteuid;
use serde_json::Value;
use toml_edit::{Document, Item, Key};

use crate::options::HostGlobalOptions;
use netpipe_base::{Error, Result, ResultExt as _, file};
use netpipe_containers::engine_socket;
use netpipe_spec::options::{JsonOptionValue, SettableOptions as _};
use netpipe_spec::{escape_and_truncate, find_similar_name};
use netpipe_store::server_flags::{FLAGS, FlagValueKind, find_flag_definition};

/// Its path below a system's root.
pub const SETTINGS_FILE: &str = "etc/netpipe/netpipe.toml";

/// The file of CDI devices below a system's root.
pub const CDI_SPEC_FILE: &str = "etc/cdi/netpipe.json";

/// A symbolic link in the state directory to the file of devices that was set up for it.
pub const CDI_SPEC_SYMLINK: &str = "devices";

/// The table with the options of `netpipe kv serve`.
pub const MEMBER_TOML_TABLE: &str = "member";

/// The longest file that is read, in bytes.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// A member's options by their names in netpipe's help.
pub type KvServeSettings = BTreeMap<&'static str, String>;

#[derive(Debug, Clone, Default)]
pub struct SettingsFile {
    pub path: PathBuf,
    /// None if there is no file.
    pub text: Option<String>,
    pub options: HostGlobalOptions,
    pub member: Option<KvServeSettings>,
    /// Where each option was found, as `FILE:LINE` or `FILE`.
    pub places: BTreeMap<String, String>,
}

/// The root whose settings count. A state directory that `setup --root` has set up keeps to that root,
/// because engines call hooks without the caller's variables.
pub fn resolve_setup_root(state_dir: Option<&Path>) -> PathBuf {
    let given = std::env::var_os("NETPIPE_SETUP_ROOT").filter(|root| !root.is_empty());
    let noted = || read_saved_setup_root(state_dir?);
    let root = given.map(PathBuf::from).or_else(noted);
    root.unwrap_or_else(|| "/".into())
}

/// The root below which a state directory was set up, while that is there.
pub fn read_saved_setup_root(state_dir: &Path) -> Option<PathBuf> {
    let devices = fs::read_link(state_dir.join(CDI_SPEC_SYMLINK)).ok()?;
    let root = devices.ancestors().nth(3)?;
    root.join("etc").is_dir().then(|| root.to_owned())
}

/// Whether an option names a file or a directory.
pub fn is_path_option(key: &str) -> bool {
    ["-dir", "-file", "-cacert", "kv-cert", "kv-key"]
        .iter()
        .any(|end| key.ends_with(end))
}

impl SettingsFile {
    /// Reads the file. Without one, the options are those that the devices' hook has: releases that knew
    /// no file kept them there.
    pub fn load_from_root(root: &Path) -> Result<Self> {
        let path = root.join(SETTINGS_FILE);
        match read_settings_text(&path)? {
            Some(text) => Self::parse(path, text),
            None => Ok(Self::from_cdi_spec(path, &root.join(CDI_SPEC_FILE))),
        }
    }

    fn from_cdi_spec(path: PathBuf, devices: &Path) -> Self {
        let mut file = Self {
            path,
            ..Self::default()
        };
        let text = fs::read_to_string(devices).unwrap_or_default();
        let words = parse_hook_command_in_cdi_spec(&text)
            .map(|(_, words)| words)
            .unwrap_or_default();
        for pair in words.chunks_exact(2) {
            let key = pair[0].trim_start_matches('-');
            let value = pair[1].as_str();
            let is_default = key == "engine" && engine_socket::is_default_socket_url(value);
            // A container may have the host's state directory at the default path.
            let is_elsewhere = key == "state-dir" && !Path::new(value).exists();
            if !is_default && !is_elsewhere && file.set_option(key, &value.into()).is_ok() {
                let place = devices.display().to_string();
                file.places.insert(key.into(), place);
            }
        }
        file
    }

    pub fn parse(path: PathBuf, text: String) -> Result<Self> {
        let mut file = Self {
            path,
            ..Self::default()
        };
        let shown_path = file.path.display().to_string();
        let line = |at: Option<std::ops::Range<usize>>| {
            let before = text.bytes().take(at.map_or(0, |span| span.start));
            1 + before.filter(|byte| *byte == b'\n').count()
        };
        let refused = |error: Error, line: usize| {
            let refused = Error::usage(format!("`{shown_path}`, line {line}: {error}"));
            let hints = error.hints().iter();
            let refused = hints.fold(refused, |refused, hint| refused.with_hint(hint));
            refused.with_hint("mend the file; nothing was changed")
        };
        let document = Document::parse(text.as_str()).map_err(|error| {
            let why = error.message().lines().collect::<Vec<_>>().join(", ");
            refused(Error::usage(why), line(error.span()))
        })?;
        let mut lines = BTreeMap::new();
        for (key, item) in document.iter() {
            let at = line(document.key(key).and_then(Key::span));
            let Some(table) = item.as_table_like().filter(|_| key == MEMBER_TOML_TABLE) else {
                let set = file
                    .toml_item_to_json(key, item)
                    .and_then(|it| file.set_option(key, &it));
                set.map_err(|error| refused(error, at))?;
                file.places.insert(key.into(), format!("{shown_path}:{at}"));
                lines.insert(key, at);
                continue;
            };
            let mut member = KvServeSettings::new();
            for (key, item) in table.iter() {
                let option = file
                    .toml_item_to_json(key, item)
                    .and_then(|it| parse_kv_serve_option(key, &it));
                let at = line(table.key(key).and_then(Key::span));
                member.extend([option.map_err(|error| refused(error, at))?]);
            }
            file.member = Some(member);
        }
        for (key, at) in &lines {
            if let Some(other) =
                list_prerequisite_keys(key).find(|other| !lines.contains_key(other))
            {
                return Err(refused(
                    Error::usage(format!("`{key}` needs `{other}`")),
                    *at,
                ));
            }
        }
        file.text = Some(text);
        Ok(file)
    }

    /// A value as engines' options have it. A relative path begins at the file's directory, since
    /// hooks and services run in other ones.
    fn toml_item_to_json(&self, key: &str, item: &Item) -> Result<Value> {
        let directory = self.path.parent().unwrap_or(Path::new("/"));
        let plain = |value: &toml_edit::Value| match value.as_str() {
            Some(text) if is_path_option(key) && !text.is_empty() => {
                directory.join(text).to_str().map(Value::from)
            }
            Some(text) => Some(text.into()),
            None => (value.as_integer().map(Value::from)).or(value.as_bool().map(Value::from)),
        };
        let value = match item.as_array() {
            Some(all) => all.iter().map(plain).collect(),
            None => item.as_value().and_then(plain),
        };
        value.ok_or_else(|| {
            Error::usage(format!(
                "`{}` is no text, number or list",
                escape_and_truncate(key)
            ))
            .with_hint(format!("the only table is `[{MEMBER_TOML_TABLE}]`"))
        })
    }

    fn set_option(&mut self, key: &str, value: &Value) -> Result<()> {
        let command = HostGlobalOptions::augment_args(Command::new("netpipe"));
        let mut all = command.get_arguments();
        let Some(arg) = all.find(|arg| arg.get_long() == Some(key)) else {
            let known = command.get_arguments().filter_map(|arg| arg.get_long());
            return Err(unknown_setting_error(key, known));
        };
        self.options
            .set_option(arg, &mut JsonOptionValue { arg, key, value })?;
        match (key, value.as_str()) {
            ("engine", Some(url)) => engine_socket::find(Some(url)).map(drop),
            ("kv", _) => self.options.remote.member_urls().map(drop),
            ("kv-user", Some(user)) if user.contains(':') => Err(Error::usage(
                "a password is not for this file, which everybody may read",
            )
            .with_hint("put it into a file of root's, and name that in `kv-password-file`")),
            _ => Ok(()),
        }
    }
}

/// The settings without which this one has no effect.
fn list_prerequisite_keys(key: &str) -> impl Iterator<Item = &'static str> {
    let partner = match key {
        "kv-cert" => Some("kv-key"),
        "kv-key" => Some("kv-cert"),
        "kv-password-file" => Some("kv-user"),
        _ => None,
    };
    key.starts_with("kv-")
        .then_some("kv")
        .into_iter()
        .chain(partner)
}

fn unknown_setting_error<'a>(key: &str, known: impl Iterator<Item = &'a str>) -> Error {
    let error = Error::usage(format!(
        "there is no setting `{}`",
        escape_and_truncate(key)
    ));
    match find_similar_name(key, known) {
        Some(near) => error.with_hint(format!("did you mean `{near}`?")),
        None => error.with_hint("the settings have the names of the options, without the dashes"),
    }
}

/// An option of `netpipe kv serve` that may hold for every start of a member.
pub fn parse_kv_serve_option(key: &str, value: &Value) -> Result<(&'static str, String)> {
    let flag = find_flag_definition(key)
        .ok_or_else(|| unknown_setting_error(key, FLAGS.iter().map(|flag| flag.display_name())))?;
    let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
    let text = match value {
        Value::Array(all) => all.iter().map(word).collect::<Vec<_>>().join(","),
        value => word(value),
    };
    if flag.kind == FlagValueKind::Switch && text.parse::<bool>().is_err() {
        return Err(Error::usage(format!("`{key}` is true or false")));
    }
    if flag.name == "force-new-cluster" && text == "true" {
        let why = "`force-new-cluster` would drop the other members at every start";
        return Err(
            Error::usage(why).with_hint("give it once: netpipe kv serve --force-new-cluster")
        );
    }
    Ok((flag.display_name(), text))
}

/// The program and the options that a file of devices calls.
pub fn parse_hook_command_in_cdi_spec(devices: &str) -> Option<(PathBuf, Vec<String>)> {
    let known: Value = serde_json::from_str(devices).ok()?;
    let hook = &known["devices"][0]["containerEdits"]["hooks"][0];
    let words = hook["args"].as_array()?.iter().skip(2);
    let options = words.filter_map(|word| Some(word.as_str()?.to_owned()));
    Some((hook["path"].as_str()?.into(), options.collect()))
}

fn read_settings_text(path: &Path) -> Result<Option<String>> {
    let name = path.display();
    let cannot = || format!("cannot read `{name}`");
    let file = match fs::File::open(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        // Other users have state directories and stores of their own.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !geteuid().is_root() => {
            return Ok(None);
        }
        file => file.or_fail_with(cannot)?,
    };
    let about = file.metadata().or_fail_with(cannot)?;
    if about.is_file() && about.permissions().mode() & 0o002 != 0 {
        let why = format!("`{name}` is refused, because everybody can write it");
        return Err(Error::usage(why).with_hint(format!("read it, and then: chmod go-w {name}")));
    }
    let bytes = file::read_stream_truncated(file, MAX_FILE_BYTES + 1).or_fail_with(cannot)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        let why = format!("`{name}` is longer than {} KiB", MAX_FILE_BYTES >> 10);
        return Err(Error::usage(why));
    }
    decode_text_with_bom(&bytes).map(Some).map_err(|line| {
        Error::usage(format!("`{name}`, line {line}: this is not UTF-8"))
            .with_hint("save it as UTF-8")
    })
}

/// The text without its byte-order mark, or the line that is none.
fn decode_text_with_bom(bytes: &[u8]) -> Result<String, usize> {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        Ok(String::from_utf16_lossy(&units))
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match str::from_utf8(rest) {
            Ok(text) => Ok(text.to_owned()),
            Err(error) => Err(rest[..error.valid_up_to()].split(|it| *it == b'\n').count()),
        },
    }
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::{SettingsFile, decode_text_with_bom};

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
        assert_eq!(file.places["kv-timeout"], "/etc/n/n.toml:3");
        assert_eq!(file.member, None);
    }

    #[test]
    fn a_mistake_is_refused_with_its_line() {
        for (text, why) in [
            ("\nkv = https://a:1", "line 2: "),
            ("kv = 'a:1'\n\nkv = 'b:1'", "line 3: duplicate key"),
            (
                "#\nkv_cert = 'a'",
                "line 2: there is no setting `kv_cert`; did you mean `kv-cert`?",
            ),
            ("kv = 'ftp://a'", "line 1: option `kv`: "),
            (
                "kv = ['embedded', 'a:1']",
                "line 1: `embedded` stands alone",
            ),
            (
                "kv = 'a:1'\nkv-timeout = 0",
                "line 2: option `kv-timeout`: 0 is not in",
            ),
            (
                "kv = 'a:1'\nkv-timeout = 1.5",
                "line 2: `kv-timeout` is no text",
            ),
            (
                "kv = 'a:1'\nkv-user = 'a:b'",
                "line 2: a password is not for this file",
            ),
            (
                "kv = 'a:1'\nkv-cert = 'c'",
                "line 2: `kv-cert` needs `kv-key`",
            ),
            ("\nkv-prefix = '/a'", "line 2: `kv-prefix` needs `kv`"),
            (
                "engine = 'tcp://a:1'",
                "line 1: engine `tcp://a:1` is not a unix socket",
            ),
            (
                "state-dir = ''",
                "line 1: the option `state-dir` needs a text",
            ),
            (
                "host-name = true",
                "line 1: the option `host-name` needs a text",
            ),
            (
                "\n[store]\nkv = 'a:1'",
                "line 2: `store` is no text, number or list",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(
                error.starts_with(&format!("`/etc/n/n.toml`, {why}")),
                "{error}"
            );
        }
    }

    #[test]
    fn a_member_has_the_options_of_kv_serve() {
        let text = "[member]\nlisten-client-urls = ['a', 'b']\ninsecure = true\nkey-file = 'k'";
        let member = parse(text).unwrap().member.unwrap();
        let pairs: Vec<_> = member.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(
            pairs,
            ["insecure=true", "key-file=/etc/n/k", "listen-client=a,b"]
        );
        for (text, why) in [
            (
                "[member]\n\nnmae = 'a'",
                "line 3: there is no setting `nmae`",
            ),
            (
                "[member]\ninsecure = 'yes'",
                "line 2: `insecure` is true or false",
            ),
            (
                "[member]\nforce-new-cluster = true",
                "line 2: `force-new-cluster` would",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn byte_order_marks_are_left_out() {
        for bytes in [&b"\xef\xbb\xbfa"[..], b"\xff\xfea\0", b"\xfe\xff\0a", b"a"] {
            assert_eq!(decode_text_with_bom(bytes).as_deref(), Ok("a"));
        }
        assert_eq!(decode_text_with_bom(b"a\n# \xe4\n"), Err(2));
    }
}
