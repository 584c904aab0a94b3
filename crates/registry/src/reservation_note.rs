//! Parses and formats the notes that say whom a reserved address is for.
//!
//! A user's note is free text. netpipe's own have the prefix `netpipe:`, as in `netpipe:service
//! api`, `netpipe:compose h1/shop/db` and `netpipe:h1/docker/web/4f/7f`. When a Docker container
//! stops, `docker` becomes `docker-stopped`, and the address is kept for its next start.

use netpipe_spec::{Mac, OWNER_MARK_PREFIX, ServiceName};

/// The placeholder for the pool token (the ID of a Docker address pool) in a reservation whose pool
/// is being replaced. The container's next start stores the new pool's token.
pub const NEXT_POOL_TOKEN: &str = "next";

#[derive(Debug, PartialEq, Eq)]
pub enum ReservationNote<'a> {
    /// The address is reserved for a Docker container on the named host.
    Docker(&'a str, DockerContainerReservation),
    /// The address is reserved for a Compose service, named as `HOST/PROJECT/SERVICE`.
    Compose(&'a str),
    /// The address belongs to the named service of the network's tenant. The note has no slash, so
    /// no version of netpipe mistakes it for a note that starts with `HOST/`.
    Service(&'a str),
    /// A user's own text, the note of a CNI container, or a note that this release cannot parse.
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
        if let Some(name) = text.strip_prefix("service ").filter(|name| !name.contains('/')) {
            return Some(Self::Service(name));
        }
        if let Some(service) = text.strip_prefix("compose ") {
            return service.split(' ').next().map(Self::Compose);
        }

        Self::parse_docker_note(text)
    }

    /// Parses a Docker container's note, which is `HOST/KIND/NAME/ID/TOKEN[/MAC]`.
    fn parse_docker_note(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split('/').collect();
        let (host, kind, name, id, token, mac) = match parts[..] {
            [host, kind, name, id, token] => (host, kind, name, id, token, None),
            [host, kind, name, id, token, mac] => {
                (host, kind, name, id, token, Some(mac.parse().ok()?))
            }
            _ => return None,
        };

        let (fixed, in_use) = match kind {
            "docker" => (false, true),
            "docker-stopped" => (false, false),
            "docker-ip" => (true, true),
            "docker-ip-stopped" => (true, false),
            _ => return None,
        };

        let reservation = DockerContainerReservation {
            in_use,
            fixed,
            id: id.to_owned(),
            name: name.to_owned(),
            token: token.to_owned(),
            mac,
        };
        Some(Self::Docker(host, reservation))
    }
}

/// The Docker container for which an address is reserved. `id` and `name` are empty until Docker
/// reports them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerContainerReservation {
    /// Whether the container uses the address now. Otherwise the address is kept for the
    /// container's next start.
    pub in_use: bool,
    /// Whether the container requested this address with `--ip`.
    pub fixed: bool,
    /// The container's short ID.
    pub id: String,
    pub name: String,
    /// The token that identifies the Docker network.
    pub token: String,
    /// The MAC of the link that Docker is about to request, if known.
    pub mac: Option<Mac>,
}

impl DockerContainerReservation {
    pub fn to_note(&self, host: &str) -> String {
        let kind = match (self.fixed, self.in_use) {
            (false, true) => "docker",
            (false, false) => "docker-stopped",
            (true, true) => "docker-ip",
            (true, false) => "docker-ip-stopped",
        };

        let Self { name, id, token, .. } = self;
        let mac = self.mac.map_or_default(|mac| format!("/{mac}"));
        format!("{OWNER_MARK_PREFIX}{host}/{kind}/{name}/{id}/{token}{mac}")
    }

    /// Parses a reservation note. Returns `None` unless it names a Docker container on `host`.
    pub fn from_note(host: &str, note: &str) -> Option<Self> {
        match ReservationNote::from(note) {
            ReservationNote::Docker(note_host, reservation) if note_host == host => {
                Some(reservation)
            }
            _ => None,
        }
    }

    pub fn with_in_use(&self, in_use: bool) -> Self {
        Self { in_use, ..self.clone() }
    }

    pub fn has_id_or_name(&self) -> bool {
        !self.id.is_empty() || !self.name.is_empty()
    }

    pub fn is_same_container(&self, other: &Self) -> bool {
        let is_same = |a: &str, b: &str| !a.is_empty() && a == b;
        is_same(&self.id, &other.id) || is_same(&self.name, &other.name)
    }
}

#[cfg(test)]
mod tests {
    use super::{DockerContainerReservation, ReservationNote};

    #[test]
    fn stored_notes_are_read_and_written_unchanged() {
        for (text, fixed, in_use) in [
            ("netpipe:h1/docker///7f", false, true),
            ("netpipe:h1/docker-stopped/web/4f/7f", false, false),
            ("netpipe:h1/docker-ip/web/4f/7f/02:00:00:00:00:01", true, true),
            ("netpipe:h1/docker-ip-stopped/web/4f/7f", true, false),
        ] {
            let reservation = DockerContainerReservation::from_note("h1", text).unwrap();
            assert_eq!((reservation.fixed, reservation.in_use), (fixed, in_use));
            assert_eq!(reservation.to_note("h1"), text);
            assert_eq!(DockerContainerReservation::from_note("h", text), None);
        }

        let service = ReservationNote::from("netpipe:compose h1/lamp/net printer");
        assert_eq!(service, ReservationNote::Compose("h1/lamp/net"));
        assert_eq!(ReservationNote::from("netpipe:service api"), ReservationNote::Service("api"));

        for text in ["h1/docker/web/4f/7f", "netpipe:h1/docker/web/eth0"] {
            assert_eq!(ReservationNote::from(text), ReservationNote::Other);
        }
    }
}
