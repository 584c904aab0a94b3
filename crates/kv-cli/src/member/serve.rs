//! `netpipe kv serve`, which is `etcd` too if it is called so.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches};

use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, logging};
use netpipe_context::{records::membership::FabricFileName, settings_file::KvServeSettings};
use netpipe_kv_server::config::{FlagDefaultsProfile, MemberConfig, RawFlags};
use netpipe_kv_server::serve;
use netpipe_store::server_flags::{
    FLAGS, FlagValueKind, ServerFlagDefinition, find_flag_definition,
};
use netpipe_sys::boot;

/// The name under which the program is an etcd.
const ETCD_PROGRAM_NAME: &str = "etcd";

/// The hidden option that is added when the program is called `etcd`.
const AS_ETCD_FLAG: &str = "as-etcd";

const VERSION_FLAG: &str = "version";

/// As `etcd --version` begins, for scripts that read it.
const VERSION_TEXT: &str = concat!(
    "etcd Version: 3.5.30\nnetpipe Version: ",
    env!("CARGO_PKG_VERSION"),
    "\n"
);

/// `netpipe kv serve`; its flags come from the table [`FLAGS`], not from fields.
#[derive(Debug)]
pub struct KvServeArgs {
    given: RawFlags,
    as_etcd: bool,
    version: bool,
}

impl KvServeArgs {
    pub(super) fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        if self.version {
            out.write_raw(VERSION_TEXT.as_bytes());
            return Ok(());
        }
        let mut given = read_flags_from_env(out);
        given.extend(self.given);
        let style = if self.as_etcd {
            FlagDefaultsProfile::Etcd
        } else {
            let file = global.read_settings_file()?;
            let options = global.with_defaults_from(&file.options);
            given = merge_flags_over_settings(given, file.member.unwrap_or_default());
            FlagDefaultsProfile::Own {
                state_dir: options.state_dir_or_default(),
                host: options.host_name.map_or_else(boot::read_hostname, Ok)?,
            }
        };
        let config = MemberConfig::load_and_discover(&given, &style)?;
        // An unset variable in a script must not make a member of the host's own store.
        if config.local.is_some() && given.contains_key("data-dir") {
            let error = Error::usage("--data-dir is empty, or has no effect beside --config-file");
            return Err(error
                .with_hint("specify a directory, or omit the option to share this host's store"));
        }
        if let Some(level) = config.log_level {
            logging::init_server_log(level, ConsolePrinter::print_json_log_line);
        }
        config.notes.iter().for_each(|note| out.print_warning(note));
        let runtime = netpipe_sys::watch::new_current_thread_runtime()?;
        runtime.spawn(netpipe_sys::watchdog::start_systemd_pings_and_hang_killer());
        let is_of_fabric = |dir: &_| FabricFileName::Member.path(Path::new(dir)) == config.data_dir;
        let state_dir = config.state_dir.clone().filter(is_of_fabric);
        runtime
            .block_on(serve::run_member(config))
            .inspect_err(|error| {
                let _ =
                    state_dir.map(|dir| FabricFileName::MemberError.write(&dir, error.to_string()));
            })
    }
}

/// The given flags, and those of the host's settings. Another data directory is another member, which
/// must not appear under this one's name.
fn merge_flags_over_settings(given: RawFlags, member: KvServeSettings) -> RawFlags {
    let directory = given.get("data-dir").map(std::path::absolute);
    let its = member.get("data-dir").map(Path::new);
    if directory.is_some_and(|given| given.ok().as_deref() != its) {
        return given;
    }
    let flags = member.into_iter();
    let flags = flags.filter_map(|(name, value)| Some((find_flag_definition(name)?.name, value)));
    flags.chain(given).collect()
}

/// The flags set by environment variables, with a warning for unknown ones (etcd:
/// `flags.SetFlagsFromEnv`).
fn read_flags_from_env(out: &ConsolePrinter) -> RawFlags {
    let mut given = RawFlags::new();
    for (name, value) in std::env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            continue;
        };
        let Some(rest) = name.strip_prefix("ETCD_") else {
            continue;
        };
        match find_flag_definition(&rest.to_lowercase().replace('_', "-"))
            .filter(|f| f.env_var_name() == *name)
        {
            Some(flag) => drop(given.insert(flag.name, value.into())),
            // etcd's packages set these for etcdctl and themselves.
            None if rest == "UNSUPPORTED_ARCH" => {}
            None => out.print_warning(&format!("unrecognized environment variable {name}")),
        }
    }
    given
}

/// The flag's definition for clap.
fn flag_to_clap_arg(flag: &ServerFlagDefinition) -> Arg {
    let mut argument = Arg::new(flag.name).long(flag.display_name());
    if flag.own.is_some() {
        argument = argument.visible_alias(flag.name);
    }
    match flag.kind {
        FlagValueKind::Value(word) => {
            argument = argument.value_name(word).action(ArgAction::Append);
        }
        FlagValueKind::Switch => {
            argument = argument
                .value_name("BOOL")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .hide_possible_values(true)
                .action(ArgAction::Append);
        }
    }
    if flag.help.is_empty() {
        argument.hide(true)
    } else {
        argument.help(flag.help)
    }
}

impl Args for KvServeArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        let command = command
            .about("Run a member of an etcd-compatible store")
            .long_about(
                "Run a member of an etcd-compatible store\n\nOne member is a single server; a \
                 cluster of three survives the loss of any one. The options and environment \
                 variables (ETCD_NAME for --name) are those of etcd; etcd options that are not \
                 listed here work too. Called as `etcd`, the program also has etcd's defaults. \
                 `netpipe setup --member` keeps the options in the host's settings, and runs the \
                 member as a systemd unit.",
            )
            .after_long_help(
                "\
Examples:
  netpipe kv serve
  netpipe kv serve --name a --listen-client https://10.0.0.1:2379 \\
    --listen-peer https://10.0.0.1:2380 --initial-cluster \\
    a=https://10.0.0.1:2380,b=https://10.0.0.2:2380,c=https://10.0.0.3:2380 \\
    --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt \\
    --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file ca.crt

Signals:
  SIGTERM, SIGINT  stop; a leader first hands over to another member. A second signal stops
                   immediately.",
            )
            .disable_version_flag(true)
            .arg(
                Arg::new(VERSION_FLAG)
                    .long(VERSION_FLAG)
                    .short('V')
                    .action(ArgAction::SetTrue)
                    .help("Print the version, and the etcd version that it is compatible with"),
            )
            .arg(
                Arg::new(AS_ETCD_FLAG)
                    .long(AS_ETCD_FLAG)
                    .action(ArgAction::SetTrue)
                    .hide(true),
            );
        FLAGS
            .iter()
            .fold(command, |command, flag| command.arg(flag_to_clap_arg(flag)))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for KvServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> std::result::Result<Self, clap::Error> {
        let mut given = RawFlags::new();
        for flag in FLAGS {
            let said = matches.value_source(flag.name) == Some(ValueSource::CommandLine);
            // The last one counts, as Go has it.
            let last = matches
                .get_many::<String>(flag.name)
                .and_then(Iterator::last);
            if let (true, Some(value)) = (said, last) {
                given.insert(flag.name, value.clone());
            }
        }
        Ok(Self {
            given,
            as_etcd: matches.get_flag(AS_ETCD_FLAG),
            version: matches.get_flag(VERSION_FLAG),
        })
    }

    fn update_from_arg_matches(
        &mut self,
        matches: &ArgMatches,
    ) -> std::result::Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The flags in these options of `netpipe kv serve`.
pub fn parse_args_to_raw_flags(options: &[String]) -> Result<RawFlags> {
    let line = ["netpipe", "kv", "serve"].into_iter();
    let line = line.chain(options.iter().map(String::as_str));
    let words = normalize_etcd_args(line.map(Into::into).collect());
    let found =
        KvServeArgs::augment_args(clap::Command::new("serve")).try_get_matches_from(&words[2..]);
    let serve = found.and_then(|found| KvServeArgs::from_arg_matches(&found));
    serve.map(|serve| serve.given).map_err(|error| {
        Error::usage(netpipe_spec::options::format_clap_error(&error))
            .with_hint("see `netpipe kv serve --help`")
    })
}

/// The command line as this subcommand reads it, if it is one of a server. A program that is
/// called `etcd` is one, and takes a flag with one hyphen too, as Go does; `experimental-`, which
/// etcd 3.6 took off many flags, is taken off here.
pub fn normalize_etcd_args(mut words: Vec<OsString>) -> Vec<OsString> {
    let program = words.first().map(Path::new).and_then(Path::file_name);
    let as_etcd = program == Some(ETCD_PROGRAM_NAME.as_ref());
    let word = |nth: usize| words.get(nth).and_then(|word| word.to_str());
    if as_etcd && (word(1), word(2)) == (Some("grpc-proxy"), Some("start")) {
        words.splice(1..3, ["kv", "proxy"].map(OsString::from));
        return words
            .into_iter()
            .filter_map(super::proxy::normalize_go_bool_flag)
            .collect();
    }
    if !as_etcd && (word(1), word(2)) != (Some("kv"), Some("serve")) {
        return words;
    }
    let mut out: Vec<OsString> = Vec::with_capacity(words.len() + 3);
    for (at, word) in words.into_iter().enumerate() {
        out.push(normalize_flag_spelling(&word, as_etcd).unwrap_or(word));
        if at == 0 && as_etcd {
            out.extend(["kv", "serve", "--as-etcd"].map(OsString::from));
        }
    }
    out
}

/// The flag as it is defined here, if it is written otherwise.
fn normalize_flag_spelling(word: &OsStr, as_etcd: bool) -> Option<OsString> {
    let text = word.to_str()?.strip_prefix('-')?;
    let double = text.strip_prefix('-');
    let flag = double.or_else(|| as_etcd.then_some(text))?;
    let name = flag.split('=').next().unwrap_or_default();
    let known = find_flag_definition(name)?;
    let rest = flag.strip_prefix(name)?;
    let name = match name.strip_prefix("experimental-") {
        Some(_) => known.name,
        None => name,
    };
    Some(format!("--{name}{rest}").into())
}
