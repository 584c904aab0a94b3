//! Creates the TLS certificates of a cluster, for `netpipe kv certs`.
//!
//! The directory gets a certificate authority (CA) and the *leaves* that it signs: `server.crt` for
//! clients, `peer.crt` for other members, and `client.crt` for the administrator. The CA is never
//! replaced: renewed certificates come from it, so that clients need no new files.

mod authority;
mod files;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, SanType,
};
use serde::Serialize;

use authority::ClusterCa;
use files::CertDirectory;

use netpipe_base::{Error, Result, escape_and_truncate};

/// The administrator's user name, which the default client certificate carries.
pub const ROOT_USER: &str = "root";

/// The maximum length of a user name in a certificate (RFC 5280 appendix A: `ub-common-name`).
const MAX_COMMON_NAME_LEN: usize = 64;

#[derive(Debug, Clone)]
pub struct CertGenerationOptions {
    pub directory: PathBuf,
    /// The members' host names and IP addresses. `localhost`, 127.0.0.1 and ::1 are always added.
    pub hosts: Vec<String>,
    /// The users to create client certificates for. If empty, creates the server and peer
    /// certificates, and a client certificate for `root`.
    pub users: Vec<String>,
    /// The validity of the new certificates, in days. A new CA has its own, fixed validity.
    pub days: u32,
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CertPurpose {
    Ca,
    Server,
    Peer,
    Client,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CertSummary {
    pub purpose: CertPurpose,
    /// The certificate's common name; for a client certificate, the user name.
    pub name: String,
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The subject alternative names; empty for the CA and for client certificates.
    pub hosts: Vec<String>,
    /// The last day of validity, such as `2027-11-23`; `None` for a CA that already existed.
    pub until: Option<String>,
}

impl CertGenerationOptions {
    fn wants_server_and_peer_certs(&self) -> bool {
        self.users.is_empty()
    }
}

struct LeafCertSpec {
    purpose: CertPurpose,
    /// The name of the certificate's files, without the extension.
    file_stem: String,
    common_name: String,
}

/// Creates the requested certificates, and the CA if there is none. Returns the CA, followed by the
/// new certificates.
///
/// If a certificate already exists, fails before creating anything unless `force` is set.
pub fn create_certificates(options: &CertGenerationOptions) -> Result<Vec<CertSummary>> {
    // The options are validated first, so that a mistyped host or user name leaves no files behind.
    let alt_names = build_subject_alt_names(&options.hosts)?;
    let leaves = build_leaf_specs(options)?;
    check_validity_days(options.days)?;

    let directory = CertDirectory::open_or_create(&options.directory)?;
    if let Some(path) = find_existing_cert_or_key_file(&directory, &leaves) {
        check_overwrite_allowed(options, &path)?;
    }

    let (authority, ca_summary) = ClusterCa::load_or_create(&directory)?;
    let mut summaries = vec![ca_summary];
    for leaf in &leaves {
        summaries.push(leaf.issue_and_write(&directory, &authority, &alt_names, options.days)?);
    }
    Ok(summaries)
}

/// Creates a self-signed certificate that is valid for `days`, unless the files already exist
/// (etcd: `--auto-tls`). Returns the paths of the certificate and the key.
pub fn ensure_self_signed(
    directory: &Path,
    hosts: &[String],
    days: u32,
) -> Result<(PathBuf, PathBuf)> {
    const CERT_FILE_STEM: &str = "cert";
    let directory = CertDirectory::open_or_create(directory)?;
    let cert_path = directory.cert_path(CERT_FILE_STEM);
    let key_path = directory.key_path(CERT_FILE_STEM);
    if cert_path.exists() && key_path.exists() {
        return Ok((cert_path, key_path));
    }

    let creation_error =
        |cause: rcgen::Error| Error::failed("cannot create a certificate").with_cause(cause);
    let key_pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(creation_error)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = build_distinguished_name("netpipe");
    params.subject_alt_names = build_subject_alt_names(hosts)?;
    authority::set_cert_validity_period(&mut params, days);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

    let certificate = params.self_signed(&key_pair).map_err(creation_error)?;
    directory.write_key(CERT_FILE_STEM, &key_pair.serialize_pem())?;
    directory.write_cert(CERT_FILE_STEM, &certificate.pem())?;
    Ok((cert_path, key_path))
}

fn check_validity_days(days: u32) -> Result<()> {
    let max_days = authority::CA_VALIDITY_DAYS;
    if !(1..=max_days).contains(&days) {
        return Err(Error::usage(format!(
            "a certificate is valid for 1 to {max_days} days, not {days}"
        )));
    }
    Ok(())
}

fn find_existing_cert_or_key_file(
    directory: &CertDirectory,
    leaves: &[LeafCertSpec],
) -> Option<PathBuf> {
    leaves
        .iter()
        .flat_map(|leaf| {
            [directory.cert_path(&leaf.file_stem), directory.key_path(&leaf.file_stem)]
        })
        // Unlike `exists`, `symlink_metadata` also finds a symbolic link whose target is missing.
        .find(|path| path.symlink_metadata().is_ok())
}

/// Fails unless the existing file `path` may be overwritten. Overwriting requires `force`. Server
/// and peer certificates also require `hosts`, because host names are not copied from the old
/// certificates.
fn check_overwrite_allowed(options: &CertGenerationOptions, path: &Path) -> Result<()> {
    let path = path.display();
    if !options.force {
        return Err(Error::conflict(format!("{path} exists"))
            .with_hint("pass --force to renew it with the same CA"));
    }

    if options.wants_server_and_peer_certs() && options.hosts.is_empty() {
        return Err(Error::usage(format!(
            "{path} exists, and a new one would be only for this host"
        ))
        .with_hint("pass each --host again, or --host localhost"));
    }
    Ok(())
}

fn build_leaf_specs(options: &CertGenerationOptions) -> Result<Vec<LeafCertSpec>> {
    if options.wants_server_and_peer_certs() {
        return Ok(build_member_leaf_specs());
    }
    options.users.iter().map(|user| build_client_leaf_spec(user)).collect()
}

fn build_member_leaf_specs() -> Vec<LeafCertSpec> {
    let leaf = |purpose, file_stem: &str, common_name: &str| LeafCertSpec {
        purpose,
        file_stem: file_stem.to_owned(),
        common_name: common_name.to_owned(),
    };
    vec![
        leaf(CertPurpose::Server, "server", "netpipe-server"),
        leaf(CertPurpose::Peer, "peer", "netpipe-peer"),
        leaf(CertPurpose::Client, "client", ROOT_USER),
    ]
}

/// Describes the certificate `client-<USER>.crt`. Fails unless `user` is fit to be both a common
/// name and part of a file name.
fn build_client_leaf_spec(user: &str) -> Result<LeafCertSpec> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    let has_valid_length = (1..=MAX_COMMON_NAME_LEN).contains(&user.len());
    if !has_valid_length || !user.chars().all(is_allowed) {
        let user = escape_and_truncate(user);
        return Err(Error::usage(format!("cannot create a certificate for the user `{user}`"))
            .with_hint("a name has at most 64 letters, digits, `.`, `_`, `-` and `@`"));
    }

    Ok(LeafCertSpec {
        purpose: CertPurpose::Client,
        file_stem: format!("client-{user}"),
        common_name: user.to_owned(),
    })
}

/// Returns the subject alternative names for server and peer certificates: `hosts`, `localhost` and
/// the loopback addresses, without duplicates.
fn build_subject_alt_names(hosts: &[String]) -> Result<Vec<SanType>> {
    let mut names = Vec::new();
    for host in hosts {
        let san = match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(parse_dns_name(host)?),
        };
        names.push(san);
    }

    names.push(SanType::DnsName(parse_dns_name("localhost")?));
    names.push(SanType::IpAddress(Ipv4Addr::LOCALHOST.into()));
    names.push(SanType::IpAddress(Ipv6Addr::LOCALHOST.into()));

    let mut unique: Vec<SanType> = Vec::new();
    for san in names {
        if !unique.contains(&san) {
            unique.push(san);
        }
    }
    Ok(unique)
}

/// Validates a host name, which may start with the wildcard `*.`.
fn parse_dns_name(host: &str) -> Result<rcgen::string::Ia5String> {
    use tokio_rustls::rustls::pki_types::DnsName;
    let name = host.strip_prefix("*.").unwrap_or(host);
    let invalid_host_error = || {
        Error::usage(format!("`{}` is not a host name or address", escape_and_truncate(host)))
            .with_hint("specify --host as 10.0.0.1, fd00::1 or db1.example.net, without a port")
    };

    // rustls checks the syntax of the name without its wildcard. The certificate gets the whole of
    // `host`.
    DnsName::try_from(name).map_err(|_| invalid_host_error())?;
    host.try_into().map_err(|_| invalid_host_error())
}

impl LeafCertSpec {
    fn issue_and_write(
        &self,
        directory: &CertDirectory,
        authority: &ClusterCa,
        alt_names: &[SanType],
        days: u32,
    ) -> Result<CertSummary> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|cause| self.creation_error(cause))?;
        let mut params = self.build_leaf_cert_params(alt_names);
        let last_valid_day = authority::set_cert_validity_period(&mut params, days);

        let cert = authority.sign(&params, &key)?;
        directory.write_key(&self.file_stem, &key.serialize_pem())?;
        directory.write_cert(&self.file_stem, &cert.pem())?;

        Ok(CertSummary {
            purpose: self.purpose,
            name: self.common_name.clone(),
            cert: directory.cert_path(&self.file_stem),
            key: directory.key_path(&self.file_stem),
            hosts: params.subject_alt_names.iter().map(format_subject_alt_name).collect(),
            until: Some(last_valid_day),
        })
    }

    fn build_leaf_cert_params(&self, alt_names: &[SanType]) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = build_distinguished_name(&self.common_name);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];

        if self.purpose == CertPurpose::Client {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        } else {
            // Server and peer certificates need `ClientAuth` as well as `ServerAuth`. A member uses
            // one certificate both to accept and to open peer connections. etcd's JSON gateway also
            // presents the server certificate as a client.
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            params.subject_alt_names = alt_names.to_vec();
        }
        params
    }

    fn creation_error(&self, cause: rcgen::Error) -> Error {
        Error::failed(format!("cannot create the certificate `{}`", self.file_stem))
            .with_cause(cause)
    }
}

fn build_distinguished_name(name: &str) -> DistinguishedName {
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, name);
    distinguished_name
}

fn format_subject_alt_name(san: &SanType) -> String {
    match san {
        SanType::DnsName(name) => name.as_str().to_owned(),
        SanType::IpAddress(address) => address.to_string(),
        // `build_subject_alt_names` produces no other kind of name.
        _ => String::new(),
    }
}
