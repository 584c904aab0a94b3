//! `netpipe kv member`

use clap::Subcommand;

use super::get::ReadConsistency;
use super::json::{self, json_with_header_maybe_hex, member_to_etcdctl_json};
use super::prelude::*;
use super::value_format::{format_go_quoted, parse_member_id};

/// Add, remove, change and list the members of the cluster
///
/// MEMBER is the hexadecimal id from `netpipe kv member list`.
#[derive(Debug, Subcommand)]
pub enum MemberSubcommand {
    /// Add a member to the cluster, before you start it
    ///
    /// Prints the options with which to start the new member.
    #[command(after_long_help = "\
Example:
  netpipe kv member add host-d --peer-urls https://10.0.0.4:2380 --learner")]
    Add {
        /// The name of the new member
        name: String,
        /// The URLs at which other members reach this member
        #[arg(long, value_name = "URL", value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
        /// Add the member as a learner, which has no vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member from the cluster permanently
    #[command(after_long_help = "\
Example:
  netpipe kv member remove 8e9e05c52164694d")]
    Remove {
        /// The id of the member
        #[arg(value_parser = parse_member_id)]
        member: u64,
    },
    /// Change the peer URLs of a member
    #[command(after_long_help = "\
Example:
  netpipe kv member update 8e9e05c52164694d --peer-urls https://10.0.0.9:2380")]
    Update {
        /// The id of the member
        #[arg(value_parser = parse_member_id)]
        member: u64,
        /// The URLs at which other members reach this member
        #[arg(long, value_name = "URL", value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
    },
    /// Promote a learner that has caught up to a voting member
    #[command(after_long_help = "\
Example:
  netpipe kv member promote 8e9e05c52164694d")]
    Promote {
        /// The id of the member
        #[arg(value_parser = parse_member_id)]
        member: u64,
    },
    /// List the members
    ///
    /// The columns are id, status, name, peer URLs, client URLs, and whether it is a learner.
    #[command(after_long_help = "\
Example:
  netpipe kv member list --write-out table")]
    List {
        /// The consistency of the list: linearizable or serializable
        #[arg(long, value_name = "l|s", default_value = "l")]
        consistency: ReadConsistency,
    },
}

impl MemberSubcommand {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let (id, what, header, members) = match self {
            Self::Add {
                name,
                peer_urls,
                learner,
            } => {
                let added =
                    MemberAddOutput::send_add_request(&remote, name, peer_urls, learner).await?;
                return printer.print(&added);
            }
            Self::List { consistency } => {
                let linearizable = consistency == ReadConsistency::Linearizable;
                let request = pb::MemberListRequest { linearizable };
                return printer.print(&call_rpc!(
                    remote.call_at_most_once(cluster.member_list(request))
                )?);
            }
            Self::Remove { member: id } => {
                let request = pb::MemberRemoveRequest { id };
                let done = call_rpc!(remote.call_at_most_once(cluster.member_remove(request)))?;
                (id, "removed from", done.header, done.members)
            }
            Self::Update {
                member: id,
                peer_urls: peer_ur_ls,
            } => {
                let request = pb::MemberUpdateRequest { id, peer_ur_ls };
                let done = call_rpc!(remote.call_at_most_once(cluster.member_update(request)))?;
                (id, "updated in", done.header, done.members)
            }
            Self::Promote { member: id } => {
                let request = pb::MemberPromoteRequest { id };
                let done = call_rpc!(remote.call_at_most_once(cluster.member_promote(request)))?;
                (id, "promoted in", done.header, done.members)
            }
        };
        let list = pb::MemberListResponse { header, members };
        printer.print(&MemberChangeOutput { id, what, list })
    }
}

/// A new member, and the name given for it.
struct MemberAddOutput {
    response: pb::MemberAddResponse,
    name: String,
    peer_urls: Vec<String>,
}

impl MemberAddOutput {
    async fn send_add_request(
        remote: &KvServerConnection,
        name: String,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<Self> {
        let peer_ur_ls = peer_urls.clone();
        let request = pb::MemberAddRequest {
            peer_ur_ls,
            is_learner,
        };
        let response = call_rpc!(remote.call_at_most_once(cluster.member_add(request)))?;
        Ok(Self {
            response,
            name,
            peer_urls,
        })
    }

    fn added_member(&self) -> pb::Member {
        self.response.member.clone().unwrap_or_default()
    }

    /// The `--initial-cluster` option for the new member.
    fn format_initial_cluster(&self) -> String {
        let new = self.added_member().id;
        let members = self.response.members.iter();
        let each = members.flat_map(|member| {
            let name = if member.id == new {
                &self.name
            } else {
                &member.name
            };
            let urls = member.peer_ur_ls.iter();
            urls.map(move |url| format!("{name}={url}"))
        });
        each.collect::<Vec<_>>().join(",")
    }
}

impl PrintableResponse for MemberAddOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let id = self.added_member().id;
        let cluster = header_cluster_id(self.response.header);
        output.push_line(format!("Member {id:16x} added to cluster {cluster:16x}"));
        output.push_line("");
        let text = |text: &str| format_go_quoted(text.as_bytes());
        output.push_line(format!("ETCD_NAME={}", text(&self.name)));
        let cluster = text(&self.format_initial_cluster());
        output.push_line(format!("ETCD_INITIAL_CLUSTER={cluster}"));
        let urls = text(&self.peer_urls.join(","));
        output.push_line(format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}"));
        output.push_line("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    }

    fn to_etcdctl_json(&self, hex: bool) -> OrderedJson {
        let pb::MemberAddResponse {
            header,
            member,
            members,
        } = &self.response;
        let members = members.iter().filter(|_| member.is_some());
        let fields = json_object! {
            "member": member.as_ref().map(|one| member_to_etcdctl_json(one, hex)),
            "members": OrderedJson::from_items(members.map(|one| member_to_etcdctl_json(one, hex))),
        };
        json_with_header_maybe_hex(hex, *header, fields)
    }

    fn to_json(&self) -> OrderedJson {
        let more =
            json_object! { "name": &self.name, "initial_cluster": self.format_initial_cluster() };
        member_to_netpipe_json(&self.added_member()).with_fields(more)
    }
}

/// A member in netpipe's JSON; a new one has no name until it starts.
fn member_to_netpipe_json(member: &pb::Member) -> OrderedJson {
    let name = json_object! { "name": &member.name }.without_default_fields();
    json_object! { "id": json::id_to_hex_json(member.id) }
        .with_fields(name)
        .with_fields(json_object! {
            "started": !member.name.is_empty(), "peer_urls": OrderedJson::from_items(&member.peer_ur_ls),
            "client_urls": OrderedJson::from_items(&member.client_ur_ls), "learner": member.is_learner,
        })
}

/// A changed member, and the current list of members.
struct MemberChangeOutput {
    id: u64,
    what: &'static str,
    list: pb::MemberListResponse,
}

impl PrintableResponse for MemberChangeOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let id = self.id;
        let what = self.what;
        let cluster = header_cluster_id(self.list.header);
        output.push_line(format!("Member {id:16x} {what} cluster {cluster:16x}"));
    }

    fn to_etcdctl_json(&self, hex: bool) -> OrderedJson {
        self.list.to_etcdctl_json(hex)
    }

    fn to_json(&self) -> OrderedJson {
        let members = self.list.members.iter().map(member_to_netpipe_json);
        json_object! { "id": json::id_to_hex_json(self.id), "members": OrderedJson::from_items(members) }
    }
}

impl PrintableResponse for pb::MemberListResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        format_member_rows(self)
            .iter()
            .for_each(|row| output.push_line(row.join(", ")));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        for member in &self.members {
            output.push_id_field("ID", member.id);
            output.push_field("Name", format_go_quoted(member.name.as_bytes()));
            let urls = |output: &mut OutputBuffer, name, urls: &[String]| {
                let urls = urls.iter();
                urls.for_each(|url| output.push_field(name, format_go_quoted(url.as_bytes())));
            };
            urls(output, "PeerURL", &member.peer_ur_ls);
            urls(output, "ClientURL", &member.client_ur_ls);
            output.push_field("IsLearner", member.is_learner);
            output.push_line("");
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        const TABLE_HEADER: &str = "ID|STATUS|NAME|PEER ADDRS|CLIENT ADDRS|IS LEARNER";
        Some((TABLE_HEADER, format_member_rows(self)))
    }

    fn to_etcdctl_json(&self, hex: bool) -> OrderedJson {
        let members = self
            .members
            .iter()
            .map(|one| member_to_etcdctl_json(one, hex));
        json_with_header_maybe_hex(
            hex,
            self.header,
            json_object! { "members": OrderedJson::from_items(members) },
        )
    }

    fn to_json(&self) -> OrderedJson {
        let members = self.members.iter().map(member_to_netpipe_json);
        json_object! { "cluster": json::id_to_hex_json(header_cluster_id(self.header)), "members": OrderedJson::from_items(members) }
    }
}

fn header_cluster_id(header: Option<pb::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

fn format_member_rows(answer: &pb::MemberListResponse) -> Vec<Vec<String>> {
    let row = |member: &pb::Member| {
        let status = if member.name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        vec![
            format!("{:x}", member.id),
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    answer.members.iter().map(row).collect()
}
