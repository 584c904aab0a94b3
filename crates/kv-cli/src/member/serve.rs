//! `netpipe kv serve`: collects a member's configuration, and runs it.
//!
//! The program replaces etcd without a change to unit files or scripts: invoked as `etcd`, it runs
//! this command, with etcd's flags and variables. Under its own name, it also reads netpipe's
//! settings file, and a member without a data directory of its own takes over the host's store.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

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

const ETCD_PROGRAM_NAME: &str = "etcd";

/// The hidden option that is added when the program is invoked as `etcd`.
const AS_ETCD_FLAG: &str = "as-etcd";

const VERSION_FLAG: &str = "version";

/// The version text. It starts like the output of `etcd --version`, for scripts that parse it.
const VERSION_TEXT: &str =
    concat!("etcd Version: 3.5.30\nnetpipe Version: ", env!("CARGO_PKG_VERSION"), "\n");

/// `netpipe kv serve`; its flags come from the table [`FLAGS`], not from fields.
#[derive(Debug)]
pub struct KvServeArgs {
    flags: RawFlags,
    /// Whether the program was invoked as `etcd`, and so has etcd's defaults.
    as_etcd: bool,
    version: bool,
}

impl KvServeArgs {
    pub(super) fn run(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        if self.version {
            out.write_raw(VERSION_TEXT.as_bytes());
            return Ok(());
        }

        let config = self.resolve_config(global, out)?;
        if let Some(level) = config.log_level {
            logging::init_server_log(level, ConsolePrinter::print_json_log_line);
        }
        for warning in &config.warnings {
            out.print_warning(warning);
        }

        serve_until_stopped(config)
    }

    /// Builds the member's configuration. Command-line flags override the environment. Both
    /// override the settings file, which is not used when running as `etcd`.
    fn resolve_config(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<MemberConfig> {
        let mut flags = read_flags_from_env(out);
        flags.extend(self.flags);
        let defaults = if self.as_etcd {
            FlagDefaultsProfile::Etcd
        } else {
            let settings_file = global.read_settings_file()?;
            let options = global.with_defaults_from(&settings_file.options);
            flags = merge_flags_over_settings(flags, settings_file.member.unwrap_or_default());
            FlagDefaultsProfile::Netpipe {
                state_dir: options.state_dir_or_default(),
                host: options.host_name.map_or_else(boot::read_hostname, Ok)?,
            }
        };

        let config = MemberConfig::load_config_and_discover_members(&flags, &defaults)?;
        reject_ignored_data_dir(&flags, &config)?;
        Ok(config)
    }
}

/// Fails if `--data-dir` was given but has no effect, for example because it is empty. `--data-dir
/// "$UNSET"` in a script must not make this member take over the host's own store.
fn reject_ignored_data_dir(flags: &RawFlags, config: &MemberConfig) -> Result<()> {
    // A member takes over the host's store only if it has no data directory of its own.
    let takes_over_host_store = config.local_state_dir.is_some();
    if takes_over_host_store && flags.contains_key("data-dir") {
        let error = Error::usage("--data-dir is empty, or has no effect beside --config-file");
        return Err(
            error.with_hint("specify a directory, or omit the option to share this host's store")
        );
    }
    Ok(())
}

/// Runs the member. If a fabric's member fails, its error is also saved in the state directory.
fn serve_until_stopped(config: MemberConfig) -> Result<()> {
    let runtime = netpipe_sys::watch::new_current_thread_runtime()?;
    runtime.spawn(netpipe_sys::watchdog::start_systemd_pings_and_hang_killer());
    let fabric_state_dir = state_dir_if_fabric_member(&config);
    let gate = super::root_only::build_root_only_check_for_server(&config)?;
    let result = runtime.block_on(serve::run_member(config, gate));

    if let Err(error) = &result
        && let Some(state_dir) = fabric_state_dir
    {
        let _ = FabricFileName::MemberError.write(&state_dir, error.to_string());
    }
    result
}

/// Returns the state directory if the member's data is where a fabric keeps its member's data.
fn state_dir_if_fabric_member(config: &MemberConfig) -> Option<PathBuf> {
    let state_dir = config.state_dir.clone()?;
    let is_fabric_member = FabricFileName::Member.path(&state_dir) == config.data_dir;
    is_fabric_member.then_some(state_dir)
}

/// Merges `flags` over the member settings in the host's settings file. If `flags` name a different
/// data directory, they start a different member, so the settings are ignored.
fn merge_flags_over_settings(flags: RawFlags, settings: KvServeSettings) -> RawFlags {
    if names_other_data_dir(&flags, &settings) {
        return flags;
    }

    // The settings use the names that the help shows, so translate each one to the flag's etcd name
    // first.
    let mut merged = RawFlags::new();
    for (name, value) in settings {
        if let Some(definition) = find_flag_definition(name) {
            merged.insert(definition.name, value);
        }
    }
    merged.extend(flags);
    merged
}

/// Returns whether `flags` name a data directory that differs from the one in `settings`. A path
/// that cannot be made absolute, such as an empty one, counts as no directory.
fn names_other_data_dir(flags: &RawFlags, settings: &KvServeSettings) -> bool {
    let Some(given) = flags.get("data-dir") else {
        return false;
    };
    let flag_directory = std::path::absolute(given).ok();
    let settings_directory = settings.get("data-dir").map(PathBuf::from);
    flag_directory != settings_directory
}

/// Reads the flags set by `ETCD_*` environment variables, and warns about unknown variables, like
/// etcd's `flags.SetFlagsFromEnv`.
fn read_flags_from_env(out: &ConsolePrinter) -> RawFlags {
    let mut flags = RawFlags::new();
    for (name, value) in std::env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
            continue;
        };
        let Some(name_suffix) = name.strip_prefix("ETCD_") else {
            continue;
        };
        // `ETCD_DATA_DIR` becomes `data-dir`. `find_flag_definition` also accepts aliases and an
        // `experimental-` prefix, so check that the variable has exactly the flag's variable name.
        let flag_name = name_suffix.to_lowercase().replace('_', "-");
        match find_flag_definition(&flag_name).filter(|flag| flag.env_var_name() == *name) {
            Some(flag) => drop(flags.insert(flag.name, value.into())),
            // Do not warn about this variable: etcd's distribution packages set it.
            None if name_suffix == "UNSUPPORTED_ARCH" => {}
            None => out.print_warning(&format!("unrecognized environment variable {name}")),
        }
    }
    flags
}

fn flag_to_clap_arg(flag: &ServerFlagDefinition) -> Arg {
    let mut argument = Arg::new(flag.name).long(flag.display_name());
    // A flag with an alias is shown under that alias, and etcd's own name is accepted too.
    if flag.alias.is_some() {
        argument = argument.visible_alias(flag.name);
    }
    match flag.kind {
        FlagValueKind::Value(value_name) => {
            argument = argument.value_name(value_name).action(ArgAction::Append);
        }
        // As in Go, a switch is written alone or as `--flag=false`. The equals sign is required, so
        // that the next word is not taken for its value.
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

    if flag.help.is_empty() { argument.hide(true) } else { argument.help(flag.help) }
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
                 member as a systemd unit.\n\nWithout --data-dir, the member serves this host's \
                 records, and admits only root. Others need a client certificate, a user after \
                 `netpipe kv auth enable`, or --insecure.",
            )
            .after_long_help(
                "\
Examples:
  netpipe kv serve
  netpipe kv serve --name a --listen-client https://10.0.0.1:2379 \\
    --listen-peer https://10.0.0.1:2380 --initial-cluster \\
    a=https://10.0.0.1:2380,b=https://10.0.0.2:2380,c=https://10.0.0.3:2380 \\
    --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt \\
    --peer-cert-file peer.crt --peer-key-file peer.key \\
    --peer-trusted-ca-file ca.crt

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
            .arg(Arg::new(AS_ETCD_FLAG).long(AS_ETCD_FLAG).action(ArgAction::SetTrue).hide(true));

        FLAGS.iter().fold(command, |command, flag| command.arg(flag_to_clap_arg(flag)))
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
            let last_value = matches.get_many::<String>(flag.name).and_then(Iterator::last);
            if is_on_command_line && let Some(value) = last_value {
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

pub fn parse_args_to_raw_flags(options: &[String]) -> Result<RawFlags> {
    let command_line = ["netpipe", "kv", "serve"].into_iter();
    let command_line = command_line.chain(options.iter().map(String::as_str));
    let args = normalize_etcd_args(command_line.map(Into::into).collect());

    // clap skips its first argument as the program's name, so start at `serve`.
    let serve_args = &args[2..];
    let matches =
        KvServeArgs::augment_args(clap::Command::new("serve")).try_get_matches_from(serve_args);
    let serve = matches.and_then(|matches| KvServeArgs::from_arg_matches(&matches));
    serve.map(|serve| serve.flags).map_err(|error| {
        Error::usage(netpipe_spec::options::format_clap_error(&error))
            .with_hint("see `netpipe kv serve --help`")
    })
}

/// Rewrites an etcd-style server command line for clap, and leaves other command lines unchanged.
///
/// The result depends on the program's name and its first words:
///
/// - `etcd grpc-proxy start` runs `kv proxy`.
/// - `etcd` with anything else runs `kv serve`. Its flags may have a single hyphen, as in Go.
/// - `netpipe kv serve` stays as it is, and its flags need two hyphens.
///
/// In the last two cases, a flag's prefix `experimental-`, which etcd 3.6 dropped from many flags,
/// is removed.
pub fn normalize_etcd_args(args: Vec<OsString>) -> Vec<OsString> {
    let program = args.first().map(Path::new).and_then(Path::file_name);
    let as_etcd = program == Some(ETCD_PROGRAM_NAME.as_ref());

    if as_etcd && has_subcommand(&args, ["grpc-proxy", "start"]) {
        translate_etcd_proxy_args(args)
    } else if as_etcd {
        translate_etcd_server_args(args)
    } else if has_subcommand(&args, ["kv", "serve"]) {
        normalize_flags(args, Hyphens::Two)
    } else {
        args
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Hyphens {
    Two,
    OneOrTwo,
}

fn has_subcommand(args: &[OsString], words: [&str; 2]) -> bool {
    args.get(1..3).is_some_and(|given| given == words)
}

/// Turns `etcd grpc-proxy start FLAGS` into `etcd kv proxy FLAGS`.
fn translate_etcd_proxy_args(mut args: Vec<OsString>) -> Vec<OsString> {
    args.splice(1..3, ["kv", "proxy"].map(OsString::from));
    args.into_iter().filter_map(super::proxy::normalize_go_bool_flag).collect()
}

/// Turns `etcd FLAGS` into `etcd kv serve --as-etcd FLAGS`.
fn translate_etcd_server_args(args: Vec<OsString>) -> Vec<OsString> {
    let mut args = normalize_flags(args, Hyphens::OneOrTwo);
    args.splice(1..1, ["kv", "serve", "--as-etcd"].map(OsString::from));
    args
}

fn normalize_flags(args: Vec<OsString>, hyphens: Hyphens) -> Vec<OsString> {
    args.into_iter().map(|arg| respell_known_flag(&arg, hyphens).unwrap_or(arg)).collect()
}

/// Returns a known flag in the spelling that clap expects, or `None` if `arg` is not a known flag.
fn respell_known_flag(arg: &OsStr, hyphens: Hyphens) -> Option<OsString> {
    let flag = strip_hyphens(arg.to_str()?, hyphens)?;
    let given_name = flag.split('=').next().unwrap_or_default();
    let equals_and_value = flag.strip_prefix(given_name)?;

    let definition = find_flag_definition(given_name)?;
    let name = if given_name.starts_with("experimental-") { definition.name } else { given_name };
    Some(format!("--{name}{equals_and_value}").into())
}

/// Returns `arg` without its leading hyphens, or `None` if it has too few to be a flag.
fn strip_hyphens(arg: &str, hyphens: Hyphens) -> Option<&str> {
    let after_first = arg.strip_prefix('-')?;
    match after_first.strip_prefix('-') {
        Some(after_second) => Some(after_second),
        None if hyphens == Hyphens::OneOrTwo => Some(after_first),
        None => None,
    }
}
