//! Names the container engine's program for a hint.

use crate::keyword_enum;

keyword_enum! {
    EngineProgram, "an engine", "write docker or podman",
    {
        Docker = "docker",
        Podman = "podman",
    }
}

impl EngineProgram {
    /// Guesses the engine from its socket's path, for an engine that cannot be asked.
    pub fn from_socket_path(path: &str) -> Self {
        if path.contains("podman") { Self::Podman } else { Self::Docker }
    }
}
