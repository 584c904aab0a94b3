//! Root file systems for the program under test.

use std::path::{Path, PathBuf};

use super::Host;
use crate::checkout;

/// Creates a root file system with a shell, the debug binary's libraries, and the stripped binary
/// in `/programs`. `netpipe-member` is only a placeholder, because it is large and these tests do
/// not run it.
#[track_caller]
pub fn create(host: &Host, directory: &Path) -> PathBuf {
    std::fs::create_dir_all(directory).unwrap();
    host.sh(&format!(
        "set -e; cd {directory}; {scripts}/engine image . >/dev/null; cd root; mkdir programs; \
         strip -o programs/netpipe {netpipe}; \
         printf '#!/bin/sh\necho member\n' >programs/netpipe-member; \
         chmod 755 programs/*; \
         for lib in $(ldd {netpipe} | grep -o '/[^ ]*'); do \
           mkdir -p .${{lib%/*}}; cp -L $lib .$lib; \
         done",
        directory = directory.display(),
        scripts = format_args!("{}/scripts", checkout::REPO_ROOT),
        netpipe = checkout::netpipe_binary(),
    ));
    directory.join("root")
}
