//! `netpipe kv watch --render proxy.conf`: keeps a file up to date with the values of keys. The
//! command that reads the file is started once, and then signalled after each change.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;
use nix::sys::signal::Signal;

use super::child_process::SignalableChild;
use super::key_changes::KeyRangeWatcher;
use super::lease::RETRY_INTERVAL;
use super::prelude::*;
use super::session::TerminationSignals;
use netpipe_base::file::{AtomicFile, Durability, FileMode};
use netpipe_store::proto::mvccpb::KeyValue;

#[derive(Debug, Args)]
pub struct RenderToFileArgs {
    /// Write the value of KEY to this file and keep the file up to date, instead of printing
    /// changes. The values of several keys are written in key order. COMMAND starts when there is a
    /// value, and is signalled after each change
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["interactive", "rev", "prev_kv", "progress_notify"])]
    render: Option<PathBuf>,
    /// The signal that tells COMMAND to read the file again
    #[arg(long, value_name = "NAME", requires = "render", default_value = "HUP")]
    #[arg(value_parser = parse_signal_name)]
    signal: Signal,
}

fn parse_signal_name(text: &str) -> Result<Signal, String> {
    let name = text.strip_prefix("SIG").unwrap_or(text);
    format!("SIG{name}")
        .parse()
        .map_err(|_| "write the name of a signal, such as HUP or USR1".into())
}

impl RenderToFileArgs {
    pub fn output_path(&self) -> Option<&Path> {
        self.render.as_deref()
    }

    /// Keeps `file` up to date until `command` exits, and returns its exit status. Without a
    /// command, runs until a signal arrives.
    pub async fn keep_file_updated(
        &self,
        file: &Path,
        remote: &KvServerConnection,
        range: (Vec<u8>, Vec<u8>),
        command: &[OsString],
        printer: ResponsePrinter<'_>,
    ) -> Result<u8> {
        let mut signals = TerminationSignals::install_handlers()?;
        let mut changes = KeyRangeWatcher::new(remote, range);
        let mut child = None;
        loop {
            tokio::select! {
                snapshot = changes.next_snapshot() => {
                    // A failure is fatal unless the command that reads the file is running.
                    let result = match snapshot {
                        Ok(snapshot) => {
                            let kvs = &snapshot.kvs;
                            self.write_file_and_notify_command(file, kvs, &mut child, command).await
                        }
                        Err(error) => Err(error),
                    };
                    if let Err(error) = result {
                        if child.is_none() {
                            return Err(error);
                        }
                        // Only warn: the command keeps running with the old file.
                        let warning = format!("{} is not updated: {error}", file.display());
                        printer.out.print_warning(&warning);
                        changes.reset();
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                }
                signal = signals.wait_for_signal() => match &child {
                    Some(child) => child.forward_signal(signal),
                    None => return Err(Error::interrupted(signal as i32)),
                },
                status = SignalableChild::wait_for_exit_if_started(&mut child) => return status,
            }
        }
    }

    /// Writes the file, and then starts the command that reads it, or signals the running command
    /// if the file changed.
    ///
    /// Does nothing if the range has no keys, so the file keeps its last content.
    async fn write_file_and_notify_command(
        &self,
        file: &Path,
        kvs: &[KeyValue],
        child: &mut Option<SignalableChild>,
        command: &[OsString],
    ) -> Result<()> {
        if kvs.is_empty() {
            return Ok(());
        }

        let changed = replace_file_if_changed(file, &join_values_as_lines(kvs));
        let changed = changed.or_fail_with(|| format!("cannot write {}", file.display()))?;
        match (child.as_ref(), command.split_first()) {
            (None, Some(command)) => *child = Some(SignalableChild::start(command, &[])?),
            (Some(running_child), _) if changed => {
                running_child.send_signal_when_ready(self.signal).await;
            }
            _ => {}
        }
        Ok(())
    }
}

fn join_values_as_lines(kvs: &[KeyValue]) -> Vec<u8> {
    let mut text = Vec::new();
    for kv in kvs {
        text.extend_from_slice(&kv.value);
        if !kv.value.ends_with(b"\n") {
            text.push(b'\n');
        }
    }
    text
}

/// Atomically replaces the file if its content differs from `text`, so that a reader sees either
/// version whole. Returns whether the file was replaced.
fn replace_file_if_changed(path: &Path, text: &[u8]) -> io::Result<bool> {
    let old_text = fs::read(path);
    if old_text.as_ref().is_ok_and(|old_text| old_text == text) {
        return Ok(false);
    }

    // If `path` is a symlink, replace its target and not the symlink itself.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    // Keep the new file private until it has the old file's owner and mode.
    let mut atomic_file = AtomicFile::create(&path, FileMode::Private)?;
    atomic_file.file.write_all(text)?;

    let old_metadata = fs::metadata(&path);
    if let Ok(old_metadata) = &old_metadata {
        std::os::unix::fs::fchown(
            &atomic_file.file,
            Some(old_metadata.uid()),
            Some(old_metadata.gid()),
        )?;
    }
    let mode = old_metadata.map_or(0o644, |old_metadata| old_metadata.mode() & 0o7777);
    atomic_file.file.set_permissions(fs::Permissions::from_mode(mode))?;
    atomic_file.commit(Durability::Synced).map(|()| true)
}
