//! The servers of a network's `--dns`, which take the place of the host's, and from where to ask them.
//!
//! A server in a tenant must not be asked from the host, where its address may be somebody else's.
//! The client's namespace comes before the router's, whose addresses every host of a fabric has.

use std::net::IpAddr;

use crate::netns_upstreams::ServersQueriedInsideNetns;

pub struct ListedNetworkServers {
    pub servers: Vec<IpAddr>,
    /// The servers that only the client is sure to reach.
    pub near: Vec<IpAddr>,
    pub is_in_tenant: bool,
}

/// The servers to ask for one client, in order.
#[derive(Clone)]
pub struct NetworkUpstreams {
    pub servers: Vec<IpAddr>,
    /// The servers that are asked from another namespace than the host's servers would be.
    pub near: Option<ServersQueriedInsideNetns>,
}

impl NetworkUpstreams {
    /// `netns` is the client's namespace, or else its router's.
    pub fn new(listed: ListedNetworkServers, netns: Option<ServersQueriedInsideNetns>) -> Self {
        let mut servers = listed.servers;
        if netns.is_none() && listed.is_in_tenant {
            servers.retain(|server| !listed.near.contains(server));
        }
        let near = netns.map(|netns| ServersQueriedInsideNetns { servers: listed.near, ..netns });
        Self { servers, near }
    }

    pub fn find_netns_to_query_server_from(
        &self,
        server: IpAddr,
    ) -> Option<&ServersQueriedInsideNetns> {
        self.near.as_ref().filter(|near| near.servers.contains(&server))
    }
}
