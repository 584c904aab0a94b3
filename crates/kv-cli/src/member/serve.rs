//! `netpipe kv serve`, which also runs when the program is invoked as `etcd`.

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

/// The program name that makes netpipe behave as etcd.
const ETCD_PROGRAM_NAME: &str = "etcd";

/// The hidden option that is added when the program is invoked as `etcd`.
const AS_ETCD_FLAG: &str = "as-etcd";

const VERSION_FLAG: &str = "version";

/// The version text. It starts like the output of `etcd --version`, for scripts that parse it.
const VERSION_TEXT: &str = concat!(
    "etcd Version: 3.5.30\nnetpipe Version: ",
    env!("CARGO_PKG_VERSION"),
    "\n"
);

/// `netpipe kv serve`; its flags come from the table [`FLAGS`], not from fields.
#[derive(Debug)]
pub struct KvServeArgs {
    flags: RawFlags,
    as_etcd: bool,
    version: bool,
}

impl KvServeArgs {
    pub(super) fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        if self.version {
            out.write_raw(VERSION_TEXT.as_bytes());
            return Ok(());
        }

        // Command-line flags override the environment. Both override the settings file, which is
        // not used when running as `etcd`.
        let mut flags = read_flags_from_env(out);
        flags.extend(self.flags);
        let defaults = if self.as_etcd {
            FlagDefaultsProfile::Etcd
        } else {
            let file = global.read_settings_file()?;
            let options = global.with_defaults_from(&file.options);
            flags = merge_flags_over_settings(flags, file.member.unwrap_or_default());
            FlagDefaultsProfile::Netpipe {
                state_dir: options.state_dir_or_default(),
                host: options.host_name.map_or_else(boot::read_hostname, Ok)?,
            }
        };

        let config = MemberConfig::load_and_discover(&flags, &defaults)?;
        // Reject an empty `--data-dir`: an unset variable in a script must not make this member
        // take over the host's own store.
        if config.local_state_dir.is_some() && flags.contains_key("data-dir") {
            let error = Error::usage("--data-dir is empty, or has no effect beside --config-file");
            return Err(error
                .with_hint("specify a directory, or omit the option to share this host's store"));
        }

        if let Some(level) = config.log_level {
            logging::init_server_log(level, ConsolePrinter::print_json_log_line);
        }
        for warning in &config.warnings {
            out.print_warning(warning);
        }

        // Run the member.
        let runtime = netpipe_sys::watch::new_current_thread_runtime()?;
        runtime.spawn(netpipe_sys::watchdog::start_systemd_pings_and_hang_killer());
        let is_fabric_member =
            |dir: &_| FabricFileName::Member.path(Path::new(dir)) == config.data_dir;
        let fabric_state_dir = config.state_dir.clone().filter(is_fabric_member);
        let result = runtime.block_on(serve::run_member(config));

        // A fabric's member also saves its error in a file in the state directory.
        if let (Err(error), Some(dir)) = (&result, fabric_state_dir) {
            let _ = FabricFileName::MemberError.write(&dir, error.to_string());
        }
        result
    }
}

/// Merges `flags` over the member settings in the host's settings file. If `flags` name a different
/// data directory, they start a different member, so the settings are ignored.
fn merge_flags_over_settings(flags: RawFlags, member: KvServeSettings) -> RawFlags {
    let directory = flags.get("data-dir").map(std::path::absolute);
    let settings_directory = member.get("data-dir").map(Path::new);
    if directory.is_some_and(|directory| directory.ok().as_deref() != settings_directory) {
        return flags;
    }
    member
        .into_iter()
        .filter_map(|(name, value)| Some((find_flag_definition(name)?.name, value)))
        .chain(flags)
        .collect()
}

/// Reads the flags set by `ETCD_*` environment variables, and warns about unknown variables, like
/// etcd's `flags.SetFlagsFromEnv`.
fn read_flags_from_env(out: &ConsolePrinter) -> RawFlags {
    let mut flags = RawFlags::new();
    for (name, value) in std::env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            continue;
        };
        let Some(rest) = name.strip_prefix("ETCD_") else {
            continue;
        };
        let flag_name = rest.to_lowercase().replace('_', "-");
        match find_flag_definition(&flag_name).filter(|flag| flag.env_var_name() == *name) {
            Some(flag) => drop(flags.insert(flag.name, value.into())),
            // Do not warn about this variable: etcd's distribution packages set it.
            None if rest == "UNSUPPORTED_ARCH" => {}
            None => out.print_warning(&format!("unrecognized environment variable {name}")),
        }
    }
    flags
}

/// Converts a flag definition to a clap argument.
fn flag_to_clap_arg(flag: &ServerFlagDefinition) -> Arg {
    let mut argument = Arg::new(flag.name).long(flag.display_name());
    if flag.alias.is_some() {
        argument = argument.visible_alias(flag.name);
    }
    match flag.kind {
        FlagValueKind::Value(value_name) => {
            argument = argument.value_name(value_name).action(ArgAction::Append);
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
        let mut flags = RawFlags::new();
        for flag in FLAGS {
            let is_on_command_line =
                matches.value_source(flag.name) == Some(ValueSource::CommandLine);
            // If a flag is repeated, the last value wins, as in Go.
            let last = matches
                .get_many::<String>(flag.name)
                .and_then(Iterator::last);
            if is_on_command_line && let Some(value) = last {
                flags.insert(flag.name, value.clone());
            }
        }
        Ok(Self {
            flags,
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

/// Parses the options of `netpipe kv serve` into raw flags.
pub fn parse_args_to_raw_flags(options: &[String]) -> Result<RawFlags> {
    let line = ["netpipe", "kv", "serve"].into_iter();
    let line = line.chain(options.iter().map(String::as_str));
    let args = normalize_etcd_args(line.map(Into::into).collect());

    let matches =
        KvServeArgs::augment_args(clap::Command::new("serve")).try_get_matches_from(&args[2..]);
    let serve = matches.and_then(|matches| KvServeArgs::from_arg_matches(&matches));
    serve.map(|serve| serve.flags).map_err(|error| {
        Error::usage(netpipe_spec::options::format_clap_error(&error))
            .with_hint("see `netpipe kv serve --help`")
    })
}

/// Rewrites an etcd-style server command line for clap, and leaves other command lines unchanged.
///
/// When invoked as `etcd`, the program runs `kv serve`, or `kv proxy` for `grpc-proxy start`. The
/// flags of `kv serve` may have a single hyphen, as in Go. Their prefix `experimental-`, which etcd
/// 3.6 dropped from many flags, is removed.
pub fn normalize_etcd_args(mut args: Vec<OsString>) -> Vec<OsString> {
    let program = args.first().map(Path::new).and_then(Path::file_name);
    let as_etcd = program == Some(ETCD_PROGRAM_NAME.as_ref());
    let arg_at = |index: usize| args.get(index).and_then(|arg| arg.to_str());

    if as_etcd && (arg_at(1), arg_at(2)) == (Some("grpc-proxy"), Some("start")) {
        args.splice(1..3, ["kv", "proxy"].map(OsString::from));
        return args
            .into_iter()
            .filter_map(super::proxy::normalize_go_bool_flag)
            .collect();
    }
    if !as_etcd && (arg_at(1), arg_at(2)) != (Some("kv"), Some("serve")) {
        return args;
    }

    let mut out: Vec<OsString> = Vec::with_capacity(args.len() + 3);
    for (index, arg) in args.into_iter().enumerate() {
        out.push(normalize_flag_spelling(&arg, as_etcd).unwrap_or(arg));
        if index == 0 && as_etcd {
            out.extend(["kv", "serve", "--as-etcd"].map(OsString::from));
        }
    }
    out
}

/// Returns a known flag in the spelling that clap expects, or `None` if `arg` is not a known flag.
fn normalize_flag_spelling(arg: &OsStr, as_etcd: bool) -> Option<OsString> {
    let text = arg.to_str()?.strip_prefix('-')?;
    let after_two_hyphens = text.strip_prefix('-');
    let flag = after_two_hyphens.or_else(|| as_etcd.then_some(text))?;
    let name = flag.split('=').next().unwrap_or_default();
    let definition = find_flag_definition(name)?;
    let rest = flag.strip_prefix(name)?;

    let name = match name.strip_prefix("experimental-") {
        Some(_) => definition.name,
        None => name,
    };
    Some(format!("--{name}{rest}").into())
}
