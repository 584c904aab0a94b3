//! `netpipe kv member`: adds, removes, changes and lists the members of the cluster.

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
        let (id, action, header, members) = match self {
            Self::Add { name, peer_urls, learner } => {
                let added =
                    MemberAddOutput::send_add_request(&remote, name, peer_urls, learner).await?;
                return printer.print(&added);
            }
            Self::List { consistency } => {
                let linearizable = consistency == ReadConsistency::Linearizable;
                let request = pb::MemberListRequest { linearizable };
                return printer
                    .print(&call_rpc!(remote.call_at_most_once(cluster.member_list(request)))?);
            }
            Self::Remove { member: id } => {
                let request = pb::MemberRemoveRequest { id };
                let response = call_rpc!(remote.call_at_most_once(cluster.member_remove(request)))?;
                (id, "removed from", response.header, response.members)
            }
            Self::Update { member: id, peer_urls: peer_ur_ls } => {
                let request = pb::MemberUpdateRequest { id, peer_ur_ls };
                let response = call_rpc!(remote.call_at_most_once(cluster.member_update(request)))?;
                (id, "updated in", response.header, response.members)
            }
            Self::Promote { member: id } => {
                let request = pb::MemberPromoteRequest { id };
                let response =
                    call_rpc!(remote.call_at_most_once(cluster.member_promote(request)))?;
                (id, "promoted in", response.header, response.members)
            }
        };

        let list = pb::MemberListResponse { header, members };
        printer.print(&MemberChangeOutput { id, action, list })
    }
}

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
        let request = pb::MemberAddRequest { peer_ur_ls, is_learner };
        let response = call_rpc!(remote.call_at_most_once(cluster.member_add(request)))?;
        Ok(Self { response, name, peer_urls })
    }

    fn added_member(&self) -> pb::Member {
        self.response.member.clone().unwrap_or_default()
    }

    fn format_initial_cluster(&self) -> String {
        let new_id = self.added_member().id;
        let mut entries = Vec::new();
        for member in &self.response.members {
            // The new member has no name in the cluster until it starts.
            let name = if member.id == new_id { &self.name } else { &member.name };
            for url in &member.peer_ur_ls {
                entries.push(format!("{name}={url}"));
            }
        }
        entries.join(",")
    }
}

impl PrintableResponse for MemberAddOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let id = self.added_member().id;
        let cluster = header_cluster_id(self.response.header);
        output.push_line(format!("Member {id:16x} added to cluster {cluster:16x}"));
        output.push_line("");

        let quote = |text: &str| format_go_quoted(text.as_bytes());
        output.push_line(format!("ETCD_NAME={}", quote(&self.name)));
        let cluster = quote(&self.format_initial_cluster());
        output.push_line(format!("ETCD_INITIAL_CLUSTER={cluster}"));
        let urls = quote(&self.peer_urls.join(","));
        output.push_line(format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}"));
        output.push_line("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    }

    fn to_etcdctl_json(&self, hex: bool) -> OrderedJson {
        let pb::MemberAddResponse { header, member, members } = &self.response;
        let members = if member.is_some() { members.as_slice() } else { &[] };
        let members = members.iter();
        let fields = json_object! {
            "member": member.as_ref().map(|member| member_to_etcdctl_json(member, hex)),
            "members": OrderedJson::from_items(members.map(|member| member_to_etcdctl_json(member, hex))),
        };
        json_with_header_maybe_hex(hex, *header, fields)
    }

    fn to_json(&self) -> OrderedJson {
        let extra_fields =
            json_object! { "name": &self.name, "initial_cluster": self.format_initial_cluster() };
        member_to_netpipe_json(&self.added_member()).with_fields(extra_fields)
    }
}

fn member_to_netpipe_json(member: &pb::Member) -> OrderedJson {
    let name = json_object! { "name": &member.name }.without_default_fields();
    json_object! { "id": json::id_to_hex_json(member.id) }
        .with_fields(name)
        .with_fields(json_object! {
            "started": !member.name.is_empty(), "peer_urls": OrderedJson::from_items(&member.peer_ur_ls),
            "client_urls": OrderedJson::from_items(&member.client_ur_ls), "learner": member.is_learner,
        })
}

struct MemberChangeOutput {
    id: u64,
    /// The words between the member and the cluster in the message, such as `removed from`.
    action: &'static str,
    list: pb::MemberListResponse,
}

impl PrintableResponse for MemberChangeOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let id = self.id;
        let action = self.action;
        let cluster = header_cluster_id(self.list.header);
        output.push_line(format!("Member {id:16x} {action} cluster {cluster:16x}"));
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
        for row in format_member_rows(self) {
            output.push_line(row.join(", "));
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        for member in &self.members {
            output.push_id_field("ID", member.id);
            output.push_field("Name", format_go_quoted(member.name.as_bytes()));
            for (name, urls) in
                [("PeerURL", &member.peer_ur_ls), ("ClientURL", &member.client_ur_ls)]
            {
                for url in urls {
                    output.push_field(name, format_go_quoted(url.as_bytes()));
                }
            }
            output.push_field("IsLearner", member.is_learner);
            output.push_line("");
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        const TABLE_HEADER: &str = "ID|STATUS|NAME|PEER ADDRS|CLIENT ADDRS|IS LEARNER";
        Some((TABLE_HEADER, format_member_rows(self)))
    }

    fn to_etcdctl_json(&self, hex: bool) -> OrderedJson {
        let members = self.members.iter().map(|member| member_to_etcdctl_json(member, hex));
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

fn format_member_rows(response: &pb::MemberListResponse) -> Vec<Vec<String>> {
    let row = |member: &pb::Member| {
        let status = if member.name.is_empty() { "unstarted" } else { "started" };
        vec![
            format!("{:x}", member.id),
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
        ]
    };
    response.members.iter().map(row).collect()
}
