//! Finds certificates that have expired or expire soon. Only the store and the fabric use TLS.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::finding::{Finding, FindingCode};
use netpipe_base::unix_now_secs;
use netpipe_context::records::membership::FabricFileName;
use netpipe_context::{Context, HostGlobalOptions};
use netpipe_store::certificate::{CertNamesAndExpiry, earliest_expiry, parse_pem_names_and_expiry};
use netpipe_store::client_config::MemberCertsAndQuota;

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
const EXPIRY_WARNING_SECS: u64 = 30 * SECONDS_PER_DAY;

const RENEW_HINT: &str = "replace the files; for those of `kv certs`, repeat that command with --force where ca.key \
     is, and copy them to each host";
const RENEW_CA_HINT: &str =
    "create a new CA, add it to the CA file on each host, and then replace the certificates";

struct CertificateFile {
    path: PathBuf,
    is_ca: bool,
    contents: Vec<CertNamesAndExpiry>,
    /// The hint on how to renew this file.
    remedy: String,
}

impl CertificateFile {
    /// Reads a certificate file. An unreadable file counts as empty here; the code that needs the
    /// file reports the error.
    fn read(path: &Path, is_ca: bool) -> Self {
        Self {
            path: path.into(),
            is_ca,
            contents: parse_pem_names_and_expiry(fs::read(path).unwrap_or_default()),
            remedy: if is_ca { RENEW_CA_HINT } else { RENEW_HINT }.into(),
        }
    }
}

/// Returns at most two findings: one for this host's expired certificate files, and one for files
/// that expire soon.
pub fn check_file_expiry(ctx: &Context) -> Vec<Finding> {
    let files = read_all_certificate_files(ctx);
    let used_certs: Vec<_> = files
        .iter()
        .filter(|file| !file.is_ca)
        .flat_map(|file| file.contents.clone())
        .collect();

    let codes = [
        FindingCode::CertificateExpired,
        FindingCode::CertificateExpiring,
    ];
    codes
        .into_iter()
        .filter_map(|code| combine_files_with_code(code, &files, &used_certs))
        .collect()
}

/// Returns one finding for all files whose expiry is classified as `code`, or `None` if there is no
/// such file.
fn combine_files_with_code(
    code: FindingCode,
    files: &[CertificateFile],
    used_certs: &[CertNamesAndExpiry],
) -> Option<Finding> {
    let mut details = BTreeSet::new();
    let mut remedies = BTreeSet::new();
    for file in files {
        let expiry = if file.is_ca {
            earliest_expiry_of_used_cas(&file.contents, used_certs)
        } else {
            earliest_expiry(&file.contents)
        };
        if let Some(expires_at) = expiry
            && let Some((file_code, expiry_text)) = classify_expiry(expires_at, unix_now_secs())
            && file_code == code
        {
            details.insert(format!("certificate {} {expiry_text}", file.path.display()));
            remedies.insert(file.remedy.as_str());
        }
    }
    if details.is_empty() {
        return None;
    }

    let finding = code.finding("", Vec::from_iter(details).join("; "));
    Some(finding.with_fix(Vec::from_iter(remedies).join("; ")))
}

/// Returns whether this host is in a fabric that runs its own store rather than an external etcd.
fn has_built_in_store(ctx: &Context) -> bool {
    ctx.membership
        .as_ref()
        .is_some_and(|membership| membership.etcd.is_none())
}

/// Checks the expiry of the TLS certificates that the store's members present, unless the fabric
/// runs its own store. The members' machines may not run netpipe, so nothing may check the
/// certificate files there. Skips this host's member, whose files are checked directly.
pub fn check_store_server_expiry(ctx: &Context, members: &[MemberCertsAndQuota]) -> Vec<Finding> {
    if has_built_in_store(ctx) {
        return Vec::new();
    }

    let files = read_local_member_cert_files(ctx);
    let is_local =
        |member: &MemberCertsAndQuota| files.iter().any(|file| file.contents == member.chain);
    let to_finding = |member: &MemberCertsAndQuota| {
        let (code, expiry_text) =
            classify_expiry(earliest_expiry(&member.chain)?, unix_now_secs())?;
        let detail = format!(
            "the certificate of the store at {} {expiry_text}",
            member.url
        );
        let remedy = "on that machine, replace the files of --cert-file and --peer-cert-file";
        Some(code.finding(&member.url, detail).with_fix(remedy))
    };

    members
        .iter()
        .filter(|member| !is_local(member))
        .filter_map(to_finding)
        .collect()
}

/// Reads the certificate files that this host uses: those of its store member, of its store client,
/// and of its fabric.
fn read_all_certificate_files(ctx: &Context) -> Vec<CertificateFile> {
    let mut files = read_local_member_cert_files(ctx);
    if let Some(remote) = ctx.records.shared_store_config()
        && !has_built_in_store(ctx)
    {
        let tls = &remote.access.tls;
        if let Some(path) = &tls.ca {
            files.push(CertificateFile::read(path, true));
        }
        if let Some(path) = &tls.cert {
            files.push(CertificateFile::read(path, false));
        }
    }

    let Some(membership) = &ctx.membership else {
        return files;
    };

    // A fabric keeps its own copy of the etcd client certificate. For that file, the renewal hint
    // must say to update the copy.
    let etcd_cert_copy = FabricFileName::EtcdCertificate.path(&ctx.state_dir);
    for file in files.iter_mut().filter(|file| file.path == etcd_cert_copy) {
        let source = membership
            .etcd
            .as_ref()
            .and_then(|etcd| etcd.sources.certificate.as_ref());
        let alternative =
            source.map(|path| format!(", or as root to {}, which netpipe follows", path.display()));
        file.remedy = format!(
            "copy the renewed certificate and its key to that file and etcd.key beside it{}",
            alternative.unwrap_or_default()
        );
    }

    // Add the fabric's own certificates.
    let renewal_hint = "its automatic renewal fails: see `journalctl -u netpipe-agent`, and compare the hosts' \
         clocks";
    for (name, remedy) in [
        (FabricFileName::Ca, "on a manager: netpipe fabric rotate-ca"),
        (FabricFileName::Certificate, renewal_hint),
        (FabricFileName::ManagerCertificate, renewal_hint),
    ] {
        let mut file =
            CertificateFile::read(&name.path(&ctx.state_dir), name == FabricFileName::Ca);
        file.remedy = remedy.into();
        // Ignore expired host certificates: they are still renewed automatically, and the outage
        // before the renewal has its own finding.
        file.contents
            .retain(|cert| name == FabricFileName::Ca || cert.expires_at >= unix_now_secs());
        files.push(file);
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
    let member = settings.and_then(|file| file.member).unwrap_or_default();

    let yaml = member
        .get("config-file")
        .and_then(|path| fs::read_to_string(path).ok());
    let yaml_options = yaml
        .iter()
        .flat_map(|text| text.lines())
        .filter_map(|line| {
            let (key, value) = line.split('#').next()?.split_once(':')?;
            Some((key, value.trim().trim_matches(['"', '\''])))
        });

    let settings_options = member.iter().map(|(key, value)| (*key, value.as_str()));
    settings_options
        .chain(yaml_options)
        .filter(|(key, _)| key.ends_with("cert-file") || key.ends_with("ca-file"))
        .map(|(key, path)| CertificateFile::read(Path::new(path), key.ends_with("ca-file")))
        .collect()
}

/// Returns the earliest expiry among the CAs in use. A bundle may contain unrelated CAs, or a CA
/// and its renewal, so only the newest issuer of each used certificate counts. If no issuer
/// matches, the newest CA of the bundle counts.
fn earliest_expiry_of_used_cas(
    bundle: &[CertNamesAndExpiry],
    used_certs: &[CertNamesAndExpiry],
) -> Option<u64> {
    let issuer_expiries = used_certs.iter().filter_map(|certificate| {
        let issuers = bundle.iter().filter(|ca| ca.subject == certificate.issuer);
        issuers.map(|ca| ca.expires_at).max()
    });
    issuer_expiries
        .min()
        .or_else(|| bundle.iter().map(|ca| ca.expires_at).max())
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
        assert_eq!(
            classify(70 * SECONDS_PER_DAY),
            Some(FindingCode::CertificateExpiring)
        );
        assert_eq!(
            classify(100 * SECONDS_PER_DAY + 1),
            Some(FindingCode::CertificateExpired)
        );
    }

    #[test]
    fn replaced_and_unused_cas_do_not_count() {
        let create = |name: &str, expires_at| CertNamesAndExpiry {
            issuer: name.into(),
            subject: name.into(),
            expires_at,
        };
        let bundle = [
            create("old", 1),
            create("ours", 2),
            create("ours", 3),
            create("other", 4),
        ];
        assert_eq!(
            earliest_expiry_of_used_cas(&bundle, &[create("ours", 9)]),
            Some(3)
        );
        assert_eq!(earliest_expiry_of_used_cas(&bundle, &[]), Some(4));
    }
}
