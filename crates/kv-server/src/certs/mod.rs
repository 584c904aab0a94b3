//! Certificates for a cluster and its clients: a CA of its own, and the certificates that it signs.
//!
//! All is in one directory that only its owner can read. The CA is created once and never replaced:
//! renewed certificates come from the same CA, so that clients need no new files.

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

/// The user whom the certificate of clients names, if none is asked for: the one who may do
/// everything.
pub const ROOT_USER: &str = "root";

/// The longest name of a user in a certificate (RFC 5280 appendix A: `ub-common-name`).
const MAX_COMMON_NAME_LEN: usize = 64;

#[derive(Debug, Clone)]
pub struct CertGenerationOptions {
    /// Where; made if it is missing.
    pub directory: PathBuf,
    /// The names and addresses by which the members are reached, beside those of the loopback.
    pub hosts: Vec<String>,
    /// The users to make certificates for; none: the certificates of server and peer, and one
    /// for the user `root`.
    pub users: Vec<String>,
    pub days: u32,
    /// Whether certificates that are there are made anew.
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
    /// Its common name; the user's, of a client's.
    pub name: String,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub hosts: Vec<String>,
    /// The last day it is good for, as `2027-11-23`; none of what was there already.
    pub until: Option<String>,
}

struct LeafCertSpec {
    purpose: CertPurpose,
    file: String,
    name: String,
}

/// Makes certificates, and the CA if there is none; returns the CA and what was made.
///
/// # Errors
/// A certificate is there already and `force` is not set (a conflict; nothing was made), or it
/// is and no hosts are given, a host or a user is none, the CA in the directory is not netpipe's,
/// or a file cannot be written.
pub fn create_certificates(request: &CertGenerationOptions) -> Result<Vec<CertSummary>> {
    let hosts = build_subject_alt_names(&request.hosts)?;
    let leaves = build_leaf_specs(&request.users)?;
    if !(1..=authority::CA_VALIDITY_DAYS).contains(&request.days) {
        let most = authority::CA_VALIDITY_DAYS;
        return Err(Error::usage(format!(
            "a certificate is valid for 1 to {most} days, not {}",
            request.days
        )));
    }
    let directory = CertDirectory::open_or_create(&request.directory)?;
    let there = leaves
        .iter()
        .flat_map(|leaf| {
            [
                directory.cert_path(&leaf.file),
                directory.key_path(&leaf.file),
            ]
        })
        .find(|path| path.symlink_metadata().is_ok());
    if let Some(path) = there {
        check_overwrite_allowed(request, &path)?;
    }
    let (authority, ca) = ClusterCa::load_or_create(&directory)?;
    let mut made = vec![ca];
    for leaf in &leaves {
        made.push(leaf.issue_and_write(&directory, &authority, &hosts, request.days)?);
    }
    Ok(made)
}

/// Refuses to write over what is there, if not asked to, or if a cluster would miss it: hosts that
/// are not told again are not in the new certificates.
fn check_overwrite_allowed(request: &CertGenerationOptions, path: &Path) -> Result<()> {
    let path = path.display();
    if !request.force {
        return Err(Error::conflict(format!("{path} exists"))
            .with_hint("pass --force to renew it with the same CA"));
    }
    if request.users.is_empty() && request.hosts.is_empty() {
        return Err(Error::usage(format!(
            "{path} exists, and a new one would be only for this host"
        ))
        .with_hint("pass each --host again, or --host localhost"));
    }
    Ok(())
}

fn build_leaf_specs(users: &[String]) -> Result<Vec<LeafCertSpec>> {
    if users.is_empty() {
        let leaf = |purpose, file: &str, name: &str| LeafCertSpec {
            purpose,
            file: file.to_owned(),
            name: name.to_owned(),
        };
        return Ok(vec![
            leaf(CertPurpose::Server, "server", "netpipe-server"),
            leaf(CertPurpose::Peer, "peer", "netpipe-peer"),
            leaf(CertPurpose::Client, "client", ROOT_USER),
        ]);
    }
    users
        .iter()
        .map(|user| {
            let fits = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
            if user.is_empty() || user.len() > MAX_COMMON_NAME_LEN || !user.chars().all(fits) {
                return Err(Error::usage(format!(
                    "cannot create a certificate for the user `{}`",
                    escape_and_truncate(user)
                ))
                .with_hint("a name has at most 64 letters, digits, `.`, `_`, `-` and `@`"));
            }
            Ok(LeafCertSpec {
                purpose: CertPurpose::Client,
                file: format!("client-{user}"),
                name: user.clone(),
            })
        })
        .collect()
}

/// The names and addresses of servers and peers: those asked for, and the loopback's.
fn build_subject_alt_names(asked: &[String]) -> Result<Vec<SanType>> {
    let mut all = Vec::new();
    for host in asked {
        let san = match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(parse_dns_name(host)?),
        };
        all.push(san);
    }
    all.push(SanType::DnsName(parse_dns_name("localhost")?));
    all.push(SanType::IpAddress(Ipv4Addr::LOCALHOST.into()));
    all.push(SanType::IpAddress(Ipv6Addr::LOCALHOST.into()));
    let mut unique: Vec<SanType> = Vec::new();
    for san in all {
        if !unique.contains(&san) {
            unique.push(san);
        }
    }
    Ok(unique)
}

fn parse_dns_name(host: &str) -> Result<rcgen::string::Ia5String> {
    use tokio_rustls::rustls::pki_types::DnsName;
    let name = host.strip_prefix("*.").unwrap_or(host);
    let wrong = || {
        Error::usage(format!(
            "`{}` is not a host name or address",
            escape_and_truncate(host)
        ))
        .with_hint("specify --host as 10.0.0.1, fd00::1 or db1.example.net, without a port")
    };
    DnsName::try_from(name).map_err(|_| wrong())?;
    host.try_into().map_err(|_| wrong())
}

impl LeafCertSpec {
    fn issue_and_write(
        &self,
        directory: &CertDirectory,
        authority: &ClusterCa,
        hosts: &[SanType],
        days: u32,
    ) -> Result<CertSummary> {
        let key = KeyPair::generate().map_err(|cause| self.creation_error(cause))?;
        let mut params = CertificateParams::default();
        params.distinguished_name = build_distinguished_name(&self.name);
        let until = authority::set_cert_validity_period(&mut params, days);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if self.purpose != CertPurpose::Client {
            // Both: members dial each other with the certificate that they listen with, and
            // etcd's JSON gateway dials its own server with the server's.
            params
                .extended_key_usages
                .insert(0, ExtendedKeyUsagePurpose::ServerAuth);
            params.subject_alt_names = hosts.to_vec();
        }
        let names = params
            .subject_alt_names
            .iter()
            .map(format_subject_alt_name)
            .collect();
        let cert = authority.sign(&params, &key)?;
        directory.write_key(&self.file, &key.serialize_pem())?;
        directory.write_cert(&self.file, &cert.pem())?;
        Ok(CertSummary {
            purpose: self.purpose,
            name: self.name.clone(),
            cert: directory.cert_path(&self.file),
            key: directory.key_path(&self.file),
            hosts: names,
            until: Some(until),
        })
    }

    fn creation_error(&self, cause: rcgen::Error) -> Error {
        Error::failed(format!("cannot create the certificate `{}`", self.file)).with_cause(cause)
    }
}

fn build_distinguished_name(name: &str) -> DistinguishedName {
    let mut all = DistinguishedName::new();
    all.push(DnType::CommonName, name);
    all
}

fn format_subject_alt_name(san: &SanType) -> String {
    match san {
        SanType::DnsName(name) => name.as_str().to_owned(),
        SanType::IpAddress(address) => address.to_string(),
        _ => String::new(),
    }
}

/// Makes a certificate that vouches for itself for so many days, for a member that was given none
/// (etcd: `--auto-tls`); returns the certificate and the key. Existing files are kept.
pub fn ensure_self_signed(
    directory: &Path,
    hosts: &[String],
    days: u32,
) -> Result<(PathBuf, PathBuf)> {
    const CERT_FILE_STEM: &str = "cert";
    let directory = CertDirectory::open_or_create(directory)?;
    let cert = directory.cert_path(CERT_FILE_STEM);
    let key = directory.key_path(CERT_FILE_STEM);
    if cert.exists() && key.exists() {
        return Ok((cert, key));
    }
    let failed =
        |cause: rcgen::Error| Error::failed("cannot create a certificate").with_cause(cause);
    let pair = KeyPair::generate().map_err(failed)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = build_distinguished_name("netpipe");
    params.subject_alt_names = self::build_subject_alt_names(hosts)?;
    authority::set_cert_validity_period(&mut params, days);
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let made = params.self_signed(&pair).map_err(failed)?;
    directory.write_key(CERT_FILE_STEM, &pair.serialize_pem())?;
    directory.write_cert(CERT_FILE_STEM, &made.pem())?;
    Ok((cert, key))
}
