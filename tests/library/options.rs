//! The command line takes every option that the last release took.

use std::collections::BTreeSet;

/// The options of a subcommand, and of those below it, each as `SUBCOMMAND --OPTION`.
fn options(command: &clap::Command, words: &str, all: &mut BTreeSet<String>) {
    let named = command.get_arguments().filter_map(clap::Arg::get_long);
    all.extend(named.map(|long| format!("{words} --{long}")));
    for below in command.get_subcommands() {
        for name in below.get_name_and_visible_aliases() {
            options(below, format!("{words} {name}").trim_start(), all);
        }
    }
}

#[test]
fn every_released_option_is_still_accepted() {
    let mut command = netpipe::cli::build_clap_command();
    command.build();
    let mut now = BTreeSet::new();
    options(&command, "", &mut now);
    // The program reads `netpipe service` as `netpipe kv service`.
    let kv = command.find_subcommand("kv").unwrap();
    options(kv.find_subcommand("service").unwrap(), "service", &mut now);

    let released = include_str!("../released/a314548d/options.txt");
    let released = released.lines().skip(1);
    let gone: Vec<_> = released.filter(|line| !now.contains(*line)).collect();
    assert!(gone.is_empty(), "{gone:#?}");
}
