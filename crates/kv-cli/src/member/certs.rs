//! `netpipe kv certs`: creates a CA and TLS certificates for a cluster of the store.

use std::path::PathBuf;

use clap::Args;

use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_kv_server::certs::{self, CertGenerationOptions, CertPurpose, CertSummary};

/// Create a CA, and certificates for members and clients
///
/// The files are for a cluster with TLS: a CA (ca.crt, ca.key), the members' certificate for
/// clients (server), their certificate for each other (peer), and one for clients (client). They
/// are in one directory that only its owner can read. A member needs all but ca.key; a client
/// needs ca.crt, client.crt and client.key.
///
/// An existing CA is used again and never replaced. --force renews certificates; members read
/// changed files without a restart.
///
/// A client certificate names a user. If the members run with --client-cert-auth, the client is
/// that user without a password.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv certs /etc/netpipe/certs --host 10.0.0.1 --host db1.example.net
  netpipe kv certs /etc/netpipe/certs --client alice
  netpipe kv certs /etc/netpipe/certs --host 10.0.0.1 --days 90 --force

Files:
  ca.crt, ca.key      the CA, valid for ten years; keep its key away from the members
  server.crt, .key    for --cert-file and --key-file
  peer.crt, .key      for --peer-cert-file and --peer-key-file
  client.crt, .key    for clients: the user root
  client-NAME.crt     for clients: the user of --client NAME")]
pub struct CertsArgs {
    /// The directory for the files, created with mode 0700 if it is missing
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// A name or address of the members; repeatable (localhost, 127.0.0.1 and ::1 are always
    /// included)
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Create only a client certificate for this user; repeatable
    #[arg(long = "client", value_name = "NAME", conflicts_with = "hosts")]
    users: Vec<String>,
    /// The number of days for which the certificates are valid
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,
    /// Renew existing certificates with the same CA; pass each --host again
    #[arg(long)]
    force: bool,
}

impl CertsArgs {
    pub fn run(self, out: &ConsolePrinter) -> Result<()> {
        let certificates = certs::create_certificates(&CertGenerationOptions {
            directory: self.directory,
            hosts: self.hosts,
            users: self.users,
            days: self.days,
            force: self.force,
        })?;

        // The printer shows either the JSON or the table, depending on `--json`.
        out.print_json(&certificates);
        let header = ["FOR", "NAME", "CERTIFICATE", "KEY", "UNTIL", "HOSTS"];
        out.print_table(&header, certificates.iter().map(cert_to_table_row));
        Ok(())
    }
}

fn cert_to_table_row(certificate: &CertSummary) -> Vec<String> {
    let purpose = match certificate.purpose {
        CertPurpose::Ca => "ca",
        CertPurpose::Server => "server",
        CertPurpose::Peer => "peer",
        CertPurpose::Client => "client",
    };
    vec![
        purpose.to_owned(),
        certificate.name.clone(),
        certificate.cert.display().to_string(),
        certificate.key.display().to_string(),
        // Only a CA that already existed has no date here: its validity is unchanged.
        certificate.until.clone().unwrap_or_else(|| "as it was".to_owned()),
        certificate.hosts.join(", "),
    ]
}
