//! The checks of `netpipe status` for TLS certificates that have expired, or expire within 30 days.
//!
//! A member, a store client and a fabric each renew their files differently, so each file carries
//! its own remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::finding::{Finding, FindingCode};
use netpipe_base::{file, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::{Context, HostGlobalOptions};
use netpipe_store::certificate::{
    CertValiditySummary, earliest_expiry, parse_pem_validity_summaries,
};
use netpipe_store::client_config::StoreMemberHealthReport;
use netpipe_store::server_flags::MAX_CONFIG_FILE_BYTES;

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
const EXPIRY_WARNING_SECS: u64 = 30 * SECONDS_PER_DAY;

const RENEW_HINT: &str = "replace the files; for those of `kv certs`, repeat that command with --force where ca.key \
     is, and copy them to each host";
const RENEW_CA_HINT: &str =
    "create a new CA, add it to the CA file on each host, and then replace the certificates";

#[derive(Clone, Copy, PartialEq, Eq)]
enum CertificateRole {
    /// The certificate authorities that are trusted.
    Ca,
    /// The certificate that a client or server presents.
    Identity,
}

struct CertificateFile {
    path: PathBuf,
    role: CertificateRole,
    /// The certificates in the file: a chain, or a bundle of CAs.
    contents: Vec<CertValiditySummary>,
    remedy: String,
}

impl CertificateFile {
    /// Reads a certificate file. An unreadable file counts as empty here; the code that needs the
    /// file reports the error.
    fn read(path: &Path, role: CertificateRole) -> Self {
        let remedy = match role {
            CertificateRole::Ca => RENEW_CA_HINT,
            CertificateRole::Identity => RENEW_HINT,
        };
        Self {
            path: path.into(),
            role,
            contents: parse_pem_validity_summaries(&file::read_key_file(path).unwrap_or_default()),
            remedy: remedy.into(),
        }
    }

    fn with_renewal_hint(self, remedy: &str) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    /// Returns when the file stops working, in seconds since the Unix epoch. `presented_certs` are
    /// the certificates that this host presents, and tell which CAs of a bundle matter.
    fn expires_at(&self, presented_certs: &[CertValiditySummary]) -> Option<u64> {
        match self.role {
            CertificateRole::Ca => earliest_expiry_of_used_cas(&self.contents, presented_certs),
            CertificateRole::Identity => earliest_expiry(&self.contents),
        }
    }
}

/// The files that have the same finding code, and how to renew them.
#[derive(Default)]
struct ExpiryReport<'f> {
    details: BTreeSet<String>,
    remedies: BTreeSet<&'f str>,
}

/// Returns at most two findings: one for this host's expired certificate files, and one for files
/// that expire soon.
pub fn check_certificate_files_expiry(ctx: &Context) -> Vec<Finding> {
    let files = read_all_certificate_files(ctx);
    let presented_certs: Vec<_> = files
        .iter()
        .filter(|file| file.role == CertificateRole::Identity)
        .flat_map(|file| file.contents.clone())
        .collect();

    // The sets merge a file that serves several purposes, and a remedy that several files share.
    let mut reports_by_code: BTreeMap<FindingCode, ExpiryReport<'_>> = BTreeMap::new();
    for file in &files {
        if let Some(expires_at) = file.expires_at(&presented_certs)
            && let Some((code, expiry_text)) = classify_expiry(expires_at, unix_now_secs())
        {
            let report = reports_by_code.entry(code).or_default();
            report.details.insert(format!("certificate {} {expiry_text}", file.path.display()));
            report.remedies.insert(&file.remedy);
        }
    }

    let mut findings = Vec::new();
    for (code, ExpiryReport { details, remedies }) in reports_by_code {
        // The subject is empty, because one finding covers several files.
        let finding = code.finding("", Vec::from_iter(details).join("; "));
        findings.push(finding.with_fix(Vec::from_iter(remedies).join("; ")));
    }
    findings
}

fn has_built_in_store(ctx: &Context) -> bool {
    ctx.membership.as_ref().is_some_and(|membership| membership.etcd.is_none())
}

/// Checks the expiry of the TLS certificates that the store's members present, unless the fabric
/// runs its own store. The members' machines may not run netpipe, so nothing may check the
/// certificate files there. Skips this host's member, whose files are checked directly.
pub fn check_store_server_expiry(
    ctx: &Context,
    members: &[StoreMemberHealthReport],
) -> Vec<Finding> {
    if has_built_in_store(ctx) {
        return Vec::new();
    }

    let local_member_files = read_local_member_cert_files(ctx);
    // This host's member is recognised by presenting exactly the chain that is in one of the local
    // files.
    let is_local = |member: &StoreMemberHealthReport| {
        local_member_files.iter().any(|file| file.contents == member.chain)
    };
    let to_finding = |member: &StoreMemberHealthReport| {
        let (code, expiry_text) =
            classify_expiry(earliest_expiry(&member.chain)?, unix_now_secs())?;
        let detail = format!("the certificate of the store at {} {expiry_text}", member.url);
        let remedy = "on that machine, replace the files of --cert-file and --peer-cert-file";
        Some(code.finding(&member.url, detail).with_fix(remedy))
    };

    members.iter().filter(|member| !is_local(member)).filter_map(to_finding).collect()
}

fn read_all_certificate_files(ctx: &Context) -> Vec<CertificateFile> {
    let mut files = read_local_member_cert_files(ctx);
    files.extend(read_store_client_cert_files(ctx));
    let Some(membership) = &ctx.membership else {
        return files;
    };

    // A fabric keeps its own copy of the etcd client certificate. For that file, the renewal hint
    // must say to update the copy.
    let etcd_cert_copy = FabricFileName::EtcdCertificate.path(&ctx.state_dir);
    for file in files.iter_mut().filter(|file| file.path == etcd_cert_copy) {
        file.remedy = format_etcd_cert_copy_remedy(membership);
    }

    files.extend(read_fabric_cert_files(&ctx.state_dir));
    files
}

/// Reads the files with which this host connects to a shared store that is not the fabric's own.
fn read_store_client_cert_files(ctx: &Context) -> Vec<CertificateFile> {
    let mut files = Vec::new();
    if let Some(store_config) = ctx.records.shared_store_config()
        && !has_built_in_store(ctx)
    {
        let tls = &store_config.access.tls;
        if let Some(path) = &tls.ca {
            files.push(CertificateFile::read(path, CertificateRole::Ca));
        }
        if let Some(path) = &tls.cert {
            files.push(CertificateFile::read(path, CertificateRole::Identity));
        }
    }
    files
}

/// Returns how to renew the fabric's copy of the etcd client certificate. If the copy was made from
/// a file on this host, renewing that file is enough, because netpipe copies it again.
fn format_etcd_cert_copy_remedy(membership: &FabricMembership) -> String {
    let source = membership.etcd.as_ref().and_then(|etcd| etcd.sources.certificate.as_ref());
    let alternative =
        source.map(|path| format!(", or as root to {}, which netpipe follows", path.display()));
    format!(
        "copy the renewed certificate and its key to that file and etcd.key beside it{}",
        alternative.unwrap_or_default()
    )
}

fn read_fabric_cert_files(state_dir: &Path) -> Vec<CertificateFile> {
    let ca = CertificateFile::read(&FabricFileName::Ca.path(state_dir), CertificateRole::Ca);
    let mut files = vec![ca.with_renewal_hint("on a manager: netpipe fabric rotate-ca")];

    let renewal_hint = "its automatic renewal fails: see `journalctl -u netpipe-agent`, and \
                            compare the hosts' clocks";
    for name in [FabricFileName::Certificate, FabricFileName::ManagerCertificate] {
        let mut file = CertificateFile::read(&name.path(state_dir), CertificateRole::Identity);
        // Ignore expired host certificates: they are still renewed automatically, and the outage
        // before the renewal has its own finding.
        file.contents.retain(|cert| cert.expires_at >= unix_now_secs());
        files.push(file.with_renewal_hint(renewal_hint));
    }
    files
}

/// Reads the certificate files of the store member that `setup --member` configured.
fn read_local_member_cert_files(ctx: &Context) -> Vec<CertificateFile> {
    let options = HostGlobalOptions {
        state_dir: Some(ctx.state_dir.clone()),
        ..HostGlobalOptions::default()
    };
    let settings = options.read_settings_file().ok();
    let member_options = settings.and_then(|file| file.member).unwrap_or_default();

    // The member's options can be in netpipe's settings, or in an etcd configuration file that
    // those settings name.
    let yaml = member_options
        .get("config-file")
        .and_then(|path| file::read_text(Path::new(path), MAX_CONFIG_FILE_BYTES).ok());
    let yaml_options = yaml.iter().flat_map(|text| text.lines()).filter_map(parse_yaml_option_line);
    let settings_options = member_options.iter().map(|(key, value)| (*key, value.as_str()));

    let mut files = Vec::new();
    // Matching the end of the key covers the variants for clients and peers, such as
    // `trusted-ca-file` and `peer-cert-file`.
    for (key, path) in settings_options.chain(yaml_options) {
        if key.ends_with("ca-file") {
            files.push(CertificateFile::read(Path::new(path), CertificateRole::Ca));
        } else if key.ends_with("cert-file") {
            files.push(CertificateFile::read(Path::new(path), CertificateRole::Identity));
        }
    }
    files
}

/// Splits a line `KEY: VALUE` of etcd's YAML configuration file, without its comment and the value's
/// quotes. Nesting is ignored, and the key keeps its indentation.
fn parse_yaml_option_line(line: &str) -> Option<(&str, &str)> {
    let without_comment = line.split('#').next()?;
    let (key, value) = without_comment.split_once(':')?;
    Some((key, value.trim().trim_matches(['"', '\''])))
}

/// Returns the earliest expiry among the CAs in use. A bundle may contain unrelated CAs, or a CA
/// and its renewal, so for each presented certificate only its issuer with the latest expiry
/// counts. If no issuer matches, the bundle's CA with the latest expiry counts.
fn earliest_expiry_of_used_cas(
    bundle: &[CertValiditySummary],
    presented_certs: &[CertValiditySummary],
) -> Option<u64> {
    let issuer_expiries = presented_certs.iter().filter_map(|certificate| {
        let issuers = bundle.iter().filter(|ca| ca.subject == certificate.issuer);
        issuers.map(|ca| ca.expires_at).max()
    });
    issuer_expiries.min().or_else(|| bundle.iter().map(|ca| ca.expires_at).max())
}

/// Returns the finding code and a phrase for a certificate that has expired or expires within 30
/// days, and otherwise `None`. Both times are in seconds since the Unix epoch.
fn classify_expiry(expires_at: u64, now: u64) -> Option<(FindingCode, String)> {
    let Some(seconds_left) = expires_at.checked_sub(now) else {
        return Some((FindingCode::CertificateExpired, "has expired".into()));
    };
    let expiry_text = match seconds_left.div_ceil(SECONDS_PER_DAY) {
        0 | 1 => "expires within a day".into(),
        days => format!("expires in {days} days"),
    };
    (seconds_left <= EXPIRY_WARNING_SECS).then_some((FindingCode::CertificateExpiring, expiry_text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_30_days_before_the_end() {
        let classify = |now| classify_expiry(100 * SECONDS_PER_DAY, now).map(|(code, _)| code);
        assert_eq!(classify(70 * SECONDS_PER_DAY - 1), None);
        assert_eq!(classify(70 * SECONDS_PER_DAY), Some(FindingCode::CertificateExpiring));
        assert_eq!(classify(100 * SECONDS_PER_DAY + 1), Some(FindingCode::CertificateExpired));
    }

    #[test]
    fn replaced_and_unused_cas_do_not_count() {
        let create = |name: &str, expires_at| CertValiditySummary {
            issuer: name.into(),
            subject: name.into(),
            expires_at,
        };
        let bundle = [create("old", 1), create("ours", 2), create("ours", 3), create("other", 4)];
        assert_eq!(earliest_expiry_of_used_cas(&bundle, &[create("ours", 9)]), Some(3));
        assert_eq!(earliest_expiry_of_used_cas(&bundle, &[]), Some(4));
    }
}
