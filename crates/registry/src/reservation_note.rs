//! The notes of addresses. netpipe's own start with [`OWNER_MARK_PREFIX`], and say for whom an address is reserved.

use netpipe_spec::{Mac, OWNER_MARK_PREFIX, ServiceName};

#[derive(Debug, PartialEq, Eq)]
pub enum ReservationNote<'a> {
    /// A container of Docker's on that host.
    Docker(&'a str, DockerContainerReservation),
    /// A service of Compose, as `HOST/PROJECT/SERVICE`.
    Compose(&'a str),
    /// A service of the network's tenant, by its name. The note has no slash, so no release takes it for a host's.
    Service(&'a str),
    /// A user's text, or a holder of CNI.
    Other,
}

impl<'a> From<&'a str> for ReservationNote<'a> {
    fn from(text: &'a str) -> Self {
        text.strip_prefix(OWNER_MARK_PREFIX)
            .and_then(Self::parse_netpipe_note)
            .unwrap_or(Self::Other)
    }
}

impl<'a> ReservationNote<'a> {
    pub(super) fn format_for_service(name: &ServiceName) -> String {
        format!("{OWNER_MARK_PREFIX}service {name}")
    }

    fn parse_netpipe_note(text: &'a str) -> Option<Self> {
        if let Some(name) = text.strip_prefix("service ").filter(|it| !it.contains('/')) {
            return Some(Self::Service(name));
        }
        if let Some(service) = text.strip_prefix("compose ") {
            return service.split(' ').next().map(Self::Compose);
        }
        let parts: Vec<&str> = text.split('/').collect();
        let (host, word, name, id, token, mac) = match parts[..] {
            [host, word, name, id, token] => (host, word, name, id, token, None),
            [host, word, name, id, token, mac] => {
                (host, word, name, id, token, Some(mac.parse().ok()?))
            }
            _ => return None,
        };
        let (fixed, uses) = match word {
            "docker" => (false, true),
            "docker-stopped" => (false, false),
            "docker-ip" => (true, true),
            "docker-ip-stopped" => (true, false),
            _ => return None,
        };
        let holder = DockerContainerReservation {
            uses,
            fixed,
            id: id.to_owned(),
            name: name.to_owned(),
            token: token.to_owned(),
            mac,
        };
        Some(Self::Docker(host, holder))
    }
}

/// The container of Docker's that has an address. `id` and `name` are empty until Docker gives them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerContainerReservation {
    /// Whether the container uses the address now, or only keeps it for its next start.
    pub uses: bool,
    /// Whether the container requested this address with `--ip`.
    pub fixed: bool,
    /// Its short id.
    pub id: String,
    pub name: String,
    /// Identifies Docker's network.
    pub token: String,
    /// The MAC of the link that Docker is about to ask for.
    pub mac: Option<Mac>,
}

impl DockerContainerReservation {
    pub fn to_note(&self, host: &str) -> String {
        let word = match (self.fixed, self.uses) {
            (false, true) => "docker",
            (false, false) => "docker-stopped",
            (true, true) => "docker-ip",
            (true, false) => "docker-ip-stopped",
        };
        let Self {
            name, id, token, ..
        } = self;
        let mac = self.mac.map(|mac| format!("/{mac}")).unwrap_or_default();
        format!("{OWNER_MARK_PREFIX}{host}/{word}/{name}/{id}/{token}{mac}")
    }

    /// The holder in a note, if it is a container of this host.
    pub fn from_note(host: &str, note: &str) -> Option<Self> {
        match ReservationNote::from(note) {
            ReservationNote::Docker(own, holder) if own == host => Some(holder),
            _ => None,
        }
    }

    /// A copy with `uses` set.
    pub fn with_in_use(&self, uses: bool) -> Self {
        Self {
            uses,
            ..self.clone()
        }
    }

    pub fn has_id_or_name(&self) -> bool {
        !self.id.is_empty() || !self.name.is_empty()
    }

    pub fn is_same_container(&self, other: &Self) -> bool {
        let same = |one: &str, other: &str| !one.is_empty() && one == other;
        same(&self.id, &other.id) || same(&self.name, &other.name)
    }
}

#[cfg(test)]
mod tests {
    use super::{DockerContainerReservation, ReservationNote};

    #[test]
    fn stored_notes_are_read_and_written_unchanged() {
        for (text, fixed, uses) in [
            ("netpipe:h1/docker///7f", false, true),
            ("netpipe:h1/docker-stopped/web/4f/7f", false, false),
            (
                "netpipe:h1/docker-ip/web/4f/7f/02:00:00:00:00:01",
                true,
                true,
            ),
            ("netpipe:h1/docker-ip-stopped/web/4f/7f", true, false),
        ] {
            let holder = DockerContainerReservation::from_note("h1", text).unwrap();
            assert_eq!((holder.fixed, holder.uses), (fixed, uses));
            assert_eq!(holder.to_note("h1"), text);
            assert_eq!(DockerContainerReservation::from_note("h", text), None);
        }
        let service = ReservationNote::from("netpipe:compose h1/lamp/net printer");
        assert_eq!(service, ReservationNote::Compose("h1/lamp/net"));
        assert_eq!(
            ReservationNote::from("netpipe:service api"),
            ReservationNote::Service("api")
        );
        for text in ["h1/docker/web/4f/7f", "netpipe:h1/docker/web/eth0"] {
            assert_eq!(ReservationNote::from(text), ReservationNote::Other);
        }
    }
}
