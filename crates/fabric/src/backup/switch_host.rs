//! Switches this host to the store that `netpipe fabric restore` has built.

use std::time::Duration;

use super::build_store::{PARTIAL_ETCD_RESTORE_HINT, StagedStore};
use super::staging_dir::RestoreStagingDir;
use crate::ca::LockedCaFiles;
use crate::enrolment::{EnrolmentOutcome, OutdatedAgentPolicy, UnderlayOptions};
use crate::{controller_process, join, member_process};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_sys::signal::Interrupt;

/// How long the controller may take to switch to the restored data.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

const FINISH_RESTORE_HINT: &str = "the store is restored; to finish, run: netpipe fabric init";

impl RestoreStagingDir<'_> {
    fn move_member_data_dir(&self, to: FabricFileName) -> Result<()> {
        let from = FabricFileName::Member.path(&self.directory);
        let to = to.path(self.host.state_dir());
        std::fs::rename(from, &to).or_file_error("create", &to)
    }

    /// Hands the new store to the controller of a host that is already in the fabric. Updating the
    /// membership file commits the switch.
    pub(super) fn switch_to_restored_store(
        &self,
        membership: &FabricMembership,
    ) -> Result<EnrolmentOutcome> {
        let state_dir = self.host.state_dir();
        // This host votes only if the fabric runs its own store. Put that store's data where the
        // controller looks for it, replacing what an earlier attempt has left.
        if membership.votes {
            FabricFileName::RestoredMember.remove(state_dir)?;
            self.move_member_data_dir(FabricFileName::RestoredMember)?;
        }

        if let Some(credentials) = &self.etcd {
            credentials.install(state_dir, self.host.options)?;
        }
        self.ca.install(state_dir)?;
        // Setting `is_member_superseded` makes the controller replace the data of this host's store
        // member with the restored data. The controller then clears the flag.
        FabricMembership::update_membership_file(state_dir, |stored| {
            *stored =
                FabricMembership { is_member_superseded: membership.votes, ..membership.clone() };
        })?;

        // Wait for the controller to clear `is_member_superseded`, but go on after the timeout.
        let has_switched = || {
            FabricMembership::read(state_dir)
                .map(|current| current.is_none_or(|current| !current.is_member_superseded))
        };
        controller_process::start(state_dir)?;
        let retry_timer =
            Interrupt::default().new_interruptible_retry_timer(SWITCH_TIMEOUT, POLL_INTERVAL);
        while !has_switched()? && retry_timer.sleep_before_retry()? {}

        join::apply_options_and_finish_enrolment(self.host, membership, UnderlayOptions::default())
            .map_err(|error| error.with_hint(FINISH_RESTORE_HINT))
    }

    /// Enrols a new host in the restored fabric, as `init` does.
    pub(super) fn enrol_new_host(&self, prepared: &StagedStore) -> Result<EnrolmentOutcome> {
        let host = self.host;
        let state_dir = host.state_dir();
        let membership = &prepared.membership;

        // The response to a failure depends on how far the enrolment has got:
        //
        // - The membership file exists: other hosts may already be using the new store, so nothing
        //   is rolled back.
        // - Otherwise, with an external etcd: the local files are deleted, but the etcd stays
        //   written.
        // - Otherwise: everything is local, and is rolled back.
        let handle_failure = |error: Error| {
            if FabricFileName::Membership.path(state_dir).exists() {
                error.with_hint(FINISH_RESTORE_HINT)
            } else if membership.etcd.is_some() {
                let _ = host.delete_membership_and_use_local_store();
                error.with_hint(PARTIAL_ETCD_RESTORE_HINT)
            } else {
                let remote_rollback = Ok(());
                host.roll_back_after_error(error, remote_rollback)
            }
        };
        self.install_keys_and_switch_to_new_store(prepared).map_err(handle_failure)
    }

    fn install_keys_and_switch_to_new_store(
        &self,
        prepared: &StagedStore,
    ) -> Result<EnrolmentOutcome> {
        let membership = &prepared.membership;
        let state_dir = self.host.state_dir();
        let setup = self.host.plan_netpipe_setup_command()?;

        FabricFileName::Key.write(state_dir, self.key.serialize_pem())?;
        self.ca.install(state_dir)?;
        if let Some(authority) = self.ca.signer()? {
            LockedCaFiles::lock_ca_files_and_finish_install(state_dir)?
                .renew_due_certificates(&authority, membership)?;
        }
        if let Some(key) = &prepared.wireguard {
            FabricFileName::WireguardKey.write(state_dir, key.to_string())?;
        }

        if let Some(credentials) = self.etcd.clone() {
            credentials.save(state_dir)?;
        } else {
            member_process::archive_data_dir(state_dir)?;
            self.move_member_data_dir(FabricFileName::Member)?;
        }
        self.host.switch_to_fabric_store(
            membership,
            setup,
            prepared.imported_count,
            OutdatedAgentPolicy::Ignore,
        )
    }
}
