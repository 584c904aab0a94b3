# Sourced by the scripts that README tells a newcomer to run, so that it does not matter how they became root.
[[ $EUID -eq 0 ]] || { echo "${0##*/}: needs root (namespaces): run it with sudo" >&2; exit 1; }
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
# Other users run programs in the images and machines that are made here.
umask 022

# rustup installs Rust for one user, and sudo resets PATH and HOME. Cargo's downloads still go to root's home.
if [[ ${SUDO_USER-} && ! -d ${RUSTUP_HOME:-$HOME/.rustup}/toolchains ]]; then
  their_home=$(getent passwd "$SUDO_USER" | cut -d: -f6 || true)
  [[ ! -d $their_home/.rustup/toolchains ]] || export RUSTUP_HOME=$their_home/.rustup PATH=$their_home/.cargo/bin:$PATH
fi
