//! Lets the agent create the files that an earlier setup has not left: the settings file, and the
//! symbolic link to the CDI file.

use super::files::write_atomically;
use super::{SetupPaths, cdi_devices, settings};
use netpipe_base::Result;
use netpipe_context::settings_file::{self, SettingsFile};
use netpipe_context::{Context, HostGlobalOptions};

/// Completes the setup of a host whose agent is running. Writes the settings file if an earlier
/// release set the host up. Creates the symbolic link to the CDI file if the settings name a new
/// state directory.
pub fn ensure_settings_file_and_cdi_symlink(
    ctx: &Context,
    cli_options: &HostGlobalOptions,
) -> Result<()> {
    let file = cli_options.read_settings_file()?;
    if file.text.is_some() {
        ensure_cdi_symlink(ctx, cli_options)
    } else {
        write_missing_settings_file(ctx, &file)
    }
}

fn ensure_cdi_symlink(ctx: &Context, cli_options: &HostGlobalOptions) -> Result<()> {
    let root = settings_file::resolve_setup_root(cli_options.custom_state_dir());
    let paths = SetupPaths::under_root(&root);
    let has_spec_symlink = cdi_devices::spec_symlink_path(&ctx.state_dir).is_symlink();
    if has_spec_symlink || !paths.cdi_spec_file().exists() {
        return Ok(());
    }

    let _lock = cdi_devices::lock_spec_file(ctx)?;
    cdi_devices::update_spec_symlink_and_copy(ctx, &paths)
}

fn write_missing_settings_file(ctx: &Context, file: &SettingsFile) -> Result<()> {
    // If there is no option to save other than the state directory, the file may only be missing
    // because an editor is replacing it.
    if file.option_sources.keys().all(|key| key == "state-dir") {
        return Ok(());
    }

    let _lock = cdi_devices::lock_spec_file(ctx)?;
    // Another process may have written the file while this one waited for the lock.
    if file.path.exists() {
        return Ok(());
    }
    let member = None;
    write_atomically(&file.path, settings::render_settings_file(file, &file.options, member)?)
}
