//! `netpipe kv member`

use clap::Subcommand;

use super::get::Consistency;
use super::json::{self, etcd_member, headed_in};
use super::prelude::*;
use super::value::{member_id, quoted};

/// Add, remove, change and list the members of the cluster
///
/// MEMBER is the hexadecimal id from `netpipe kv member list`.
#[derive(Debug, Subcommand)]
pub enum MemberVerb {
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
        #[arg(value_parser = member_id)]
        member: u64,
    },
    /// Change the peer URLs of a member
    #[command(after_long_help = "\
Example:
  netpipe kv member update 8e9e05c52164694d --peer-urls https://10.0.0.9:2380")]
    Update {
        /// The id of the member
        #[arg(value_parser = member_id)]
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
        #[arg(value_parser = member_id)]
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
        consistency: Consistency,
    },
}

impl MemberVerb {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        let (id, what, header, members) = match self {
            Self::Add {
                name,
                peer_urls,
                learner,
            } => {
                let added = Added::new(&remote, name, peer_urls, learner).await?;
                return printer.print(&added);
            }
            Self::List { consistency } => {
                let linearizable = consistency == Consistency::Linearizable;
                let request = pb::MemberListRequest { linearizable };
                return printer.print(&rpc!(remote.call(cluster.member_list(request)))?);
            }
            Self::Remove { member: id } => {
                let request = pb::MemberRemoveRequest { id };
                let done = rpc!(remote.call(cluster.member_remove(request)))?;
                (id, "removed from", done.header, done.members)
            }
            Self::Update {
                member: id,
                peer_urls: peer_ur_ls,
            } => {
                let request = pb::MemberUpdateRequest { id, peer_ur_ls };
                let done = rpc!(remote.call(cluster.member_update(request)))?;
                (id, "updated in", done.header, done.members)
            }
            Self::Promote { member: id } => {
                let request = pb::MemberPromoteRequest { id };
                let done = rpc!(remote.call(cluster.member_promote(request)))?;
                (id, "promoted in", done.header, done.members)
            }
        };
        let list = pb::MemberListResponse { header, members };
        printer.print(&Changed { id, what, list })
    }
}

/// A new member, and the name given for it.
struct Added {
    response: pb::MemberAddResponse,
    name: String,
    peer_urls: Vec<String>,
}

impl Added {
    async fn new(
        remote: &Remote,
        name: String,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<Self> {
        let peer_ur_ls = peer_urls.clone();
        let request = pb::MemberAddRequest {
            peer_ur_ls,
            is_learner,
        };
        let response = rpc!(remote.call(cluster.member_add(request)))?;
        Ok(Self {
            response,
            name,
            peer_urls,
        })
    }

    fn member(&self) -> pb::Member {
        self.response.member.clone().unwrap_or_default()
    }

    /// The `--initial-cluster` option for the new member.
    fn initial_cluster(&self) -> String {
        let new = self.member().id;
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

impl Answer for Added {
    fn simple(&self, page: &mut Page) {
        let id = self.member().id;
        let cluster = cluster(self.response.header);
        page.line(format!("Member {id:16x} added to cluster {cluster:16x}"));
        page.line("");
        let text = |text: &str| quoted(text.as_bytes());
        page.line(format!("ETCD_NAME={}", text(&self.name)));
        let cluster = text(&self.initial_cluster());
        page.line(format!("ETCD_INITIAL_CLUSTER={cluster}"));
        let urls = text(&self.peer_urls.join(","));
        page.line(format!("ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}"));
        page.line("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    }

    fn etcd(&self, hex: bool) -> Json {
        let pb::MemberAddResponse {
            header,
            member,
            members,
        } = &self.response;
        let members = members.iter().filter(|_| member.is_some());
        let fields = object! {
            "member": member.as_ref().map(|one| etcd_member(one, hex)),
            "members": Json::list(members.map(|one| etcd_member(one, hex))),
        };
        headed_in(hex, *header, fields)
    }

    fn json(&self) -> Json {
        let more = object! { "name": &self.name, "initial_cluster": self.initial_cluster() };
        own(&self.member()).and(more)
    }
}

/// A member in netpipe's JSON; a new one has no name until it starts.
fn own(member: &pb::Member) -> Json {
    let name = object! { "name": &member.name }.set();
    object! { "id": json::id(member.id) }
        .and(name)
        .and(object! {
            "started": !member.name.is_empty(), "peer_urls": Json::list(&member.peer_ur_ls),
            "client_urls": Json::list(&member.client_ur_ls), "learner": member.is_learner,
        })
}

/// A changed member, and the current list of members.
struct Changed {
    id: u64,
    what: &'static str,
    list: pb::MemberListResponse,
}

impl Answer for Changed {
    fn simple(&self, page: &mut Page) {
        let (id, what, cluster) = (self.id, self.what, cluster(self.list.header));
        page.line(format!("Member {id:16x} {what} cluster {cluster:16x}"));
    }

    fn etcd(&self, hex: bool) -> Json {
        self.list.etcd(hex)
    }

    fn json(&self) -> Json {
        let members = self.list.members.iter().map(own);
        object! { "id": json::id(self.id), "members": Json::list(members) }
    }
}

impl Answer for pb::MemberListResponse {
    fn simple(&self, page: &mut Page) {
        rows(self).iter().for_each(|row| page.line(row.join(", ")));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        for member in &self.members {
            page.id("ID", member.id);
            page.field("Name", quoted(member.name.as_bytes()));
            let urls = |page: &mut Page, name, urls: &[String]| {
                let urls = urls.iter();
                urls.for_each(|url| page.field(name, quoted(url.as_bytes())));
            };
            urls(page, "PeerURL", &member.peer_ur_ls);
            urls(page, "ClientURL", &member.client_ur_ls);
            page.field("IsLearner", member.is_learner);
            page.line("");
        }
    }

    fn table(&self) -> Option<Table> {
        const HEAD: &str = "ID|STATUS|NAME|PEER ADDRS|CLIENT ADDRS|IS LEARNER";
        Some((HEAD, rows(self)))
    }

    fn etcd(&self, hex: bool) -> Json {
        let members = self.members.iter().map(|one| etcd_member(one, hex));
        headed_in(hex, self.header, object! { "members": Json::list(members) })
    }

    fn json(&self) -> Json {
        let members = self.members.iter().map(own);
        object! { "cluster": json::id(cluster(self.header)), "members": Json::list(members) }
    }
}

fn cluster(header: Option<pb::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.cluster_id)
}

fn rows(answer: &pb::MemberListResponse) -> Vec<Vec<String>> {
    let row = |member: &pb::Member| {
        let status = match member.name.is_empty() {
            true => "unstarted",
            false => "started",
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
