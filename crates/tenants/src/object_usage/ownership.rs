//! The rules for who keeps a shared network, bridge or tunnel alive. Does no I/O. `object_claims`
//! explains *inherited* and *permanent*. An object that a command has created, or that is not
//! netpipe's at all, outlives its users anyway, and records none.

use std::fmt;

use netpipe_registry::sharing::SharedObjectOwnership;
use netpipe_spec::{ComposeName, IfName, NetworkName, TopologyName, escape_and_truncate};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedObjectName {
    Network(NetworkName),
    Bridge(IfName),
    Tunnel(IfName),
}

impl fmt::Display for SharedObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(name) => write!(f, "network {name}"),
            Self::Bridge(name) => write!(f, "bridge {name}"),
            Self::Tunnel(name) => write!(f, "tunnel {name}"),
        }
    }
}

/// Something that keeps a network, bridge or tunnel from being removed. Attachments are not users:
/// instead, removing an object fails while it has attachments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObjectUser {
    Command,
    Topology(TopologyName),
    /// A Compose service that uses netpipe as its provider.
    Provider {
        host: String,
        project: ComposeName,
        service: ComposeName,
    },
    /// A Docker network that uses netpipe as its driver, by the network's ID.
    Driver(String),
    /// An engine's address pool, by its entry in the network's record.
    Pool(String),
    /// A record that mentions the object's name, but that this release cannot read.
    Unreadable,
}

impl fmt::Display for ObjectUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command => f.write_str("the command that added it"),
            Self::Topology(name) => write!(f, "topology `{name}`"),
            Self::Provider { host, project, service } => {
                write!(f, "the Compose service `{}/{project}/{service}`", escape_and_truncate(host))
            }
            Self::Driver(id) => {
                write!(f, "the Docker network {}", escape_and_truncate(id.get(..12).unwrap_or(id)))
            }
            Self::Pool(_) => f.write_str("an address pool of a container engine"),
            Self::Unreadable => f.write_str("a record that this release cannot read"),
        }
    }
}

/// The part of an object's own record that names its users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordedObjectUsers {
    /// The topology that owns the object and may change it, if any.
    pub owner: Option<TopologyName>,
    /// The other topologies that use the object, and whether it is permanent or goes with its last
    /// user.
    pub sharing: SharedObjectOwnership,
}

/// All users of one object: those in its own record, and those found in other records.
#[derive(Debug, Clone, Default)]
pub struct ObjectUsage {
    pub recorded: RecordedObjectUsers,
    /// The Compose services, Docker networks and address pools that use the object. They are found
    /// in their own records.
    pub(crate) engines: Vec<ObjectUser>,
    /// Whether the object was created for a Compose service, Docker network or address pool, even
    /// one that is being removed.
    pub(crate) is_created_by_engine: bool,
}

impl ObjectUsage {
    pub fn users(&self) -> Vec<ObjectUser> {
        let RecordedObjectUsers { owner, sharing } = &self.recorded;
        let topologies = owner.iter().chain(&sharing.topologies).cloned();

        let mut users = Vec::from_iter(sharing.permanent.then_some(ObjectUser::Command));
        users.extend(topologies.map(ObjectUser::Topology));
        users.extend(self.engines.iter().cloned());
        users
    }

    pub fn users_besides(&self, user: &ObjectUser) -> Vec<ObjectUser> {
        let mut others = self.users();
        others.retain(|other| other != user);
        others
    }

    /// Returns whether the object is temporary, so that it goes once all its users have gone.
    /// Returns false for an object that a command created, or that netpipe did not create.
    pub fn is_removed_with_last_user(&self) -> bool {
        let RecordedObjectUsers { owner, sharing } = &self.recorded;
        !sharing.permanent && (owner.is_some() || sharing.inherited || self.is_created_by_engine)
    }

    /// Returns whether a release by `user` removes the object now. `user` must be the last user. It
    /// must also be the creator (`is_creator`), unless the object is flagged as `inherited`.
    pub fn is_removed_when_released_by(&self, user: &ObjectUser, is_creator: bool) -> bool {
        (is_creator || self.recorded.sharing.inherited) && self.users_besides(user).is_empty()
    }

    /// Returns the recorded users with `topology` added. `None` stands for a command, which makes
    /// the object permanent. Nothing is added to an object that outlives its last user anyway.
    pub(crate) fn users_after_claim(&self, topology: Option<&TopologyName>) -> RecordedObjectUsers {
        let mut users = self.recorded.clone();
        if !self.is_removed_with_last_user() {
            return users;
        }

        match topology {
            None => users.sharing.permanent = true,
            Some(name) => {
                let is_user = self.users().contains(&ObjectUser::Topology(name.clone()));
                if !is_user {
                    users.sharing.topologies.push(name.clone());
                }
            }
        }
        users
    }

    /// Returns the recorded users after `user` has released an object that is kept.
    pub(crate) fn users_after_release(
        &self,
        user: &ObjectUser,
        is_creator: bool,
    ) -> RecordedObjectUsers {
        let mut users = self.recorded.clone();
        if is_creator && !users.sharing.permanent {
            users.sharing.inherited = true;
        }
        if let ObjectUser::Topology(name) = user {
            if users.owner.as_ref() == Some(name) {
                users.owner = None;
            }
            users.sharing.topologies.retain(|other| other != name);
        }

        // A topology that remains as the only user becomes the owner, as if it had created the
        // object.
        if users.sharing.inherited
            && let [ObjectUser::Topology(heir)] = self.users_besides(user).as_slice()
        {
            users.owner = Some(heir.clone());
            users.sharing.topologies.clear();
        }
        users
    }
}

#[cfg(test)]
mod tests {
    use super::{ObjectUsage, ObjectUser, TopologyName};

    #[test]
    fn the_last_topology_becomes_the_owner() {
        let topology: TopologyName = "site".parse().unwrap();
        let driver = ObjectUser::Driver("c0ffee".into());
        let mut usage = ObjectUsage {
            engines: vec![driver.clone()],
            is_created_by_engine: true,
            ..ObjectUsage::default()
        };
        assert!(usage.is_removed_when_released_by(&driver, true));

        usage.recorded = usage.users_after_claim(Some(&topology));
        assert_eq!(usage.users_after_claim(Some(&topology)), usage.recorded);
        assert!(!usage.is_removed_when_released_by(&driver, true));
        assert_eq!(usage.users_after_release(&driver, true).owner, Some(topology));
    }

    #[test]
    fn an_object_created_by_a_command_ignores_claims_and_releases() {
        let topology: TopologyName = "site".parse().unwrap();
        let usage = ObjectUsage::default();
        assert_eq!(usage.users_after_claim(None), usage.recorded);
        assert_eq!(usage.users_after_claim(Some(&topology)), usage.recorded);
        assert!(!usage.is_removed_when_released_by(&ObjectUser::Topology(topology), false));
    }
}
