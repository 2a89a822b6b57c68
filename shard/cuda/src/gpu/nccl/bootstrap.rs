//! Chooses the network interface on which NCCL's ranks find each other, and turns multicast off.
//!
//! NCCL listens on the machine's first external interface by default, where a firewall can block it
//! and other machines can reach it. All ranks of a proof are in one process, so loopback is enough.
//! Only an environment variable selects the interface, and a library must not change the
//! environment, because other threads may be reading it. The program's `main` has to do that.

use std::ffi::OsString;
use std::path::PathBuf;

/// The environment variable with which NCCL selects its interface.
pub(crate) const INTERFACE_VARIABLE: &str = "NCCL_SOCKET_IFNAME";
/// The value of [`INTERFACE_VARIABLE`] that selects loopback. The `=` asks for this exact name.
pub(crate) const LOOPBACK_INTERFACE: &str = "=lo";
/// The settings by which a user chooses the interface. The second gives an address on it.
const USER_SETTINGS: [&str; 2] = [INTERFACE_VARIABLE, "NCCL_COMM_ID"];
/// The setting for NVSwitch's multicast. Many rented machines cannot bind multicast memory, and NCCL
/// then does not start at all. The sums of one token are too short to gain from it.
const MULTICAST_VARIABLE: &str = "NCCL_NVLS_ENABLE";
/// NCCL's settings file for the whole machine.
const SYSTEM_FILE: &str = "/etc/nccl.conf";

/// Returns `true` if the user has chosen NCCL's interface, in the environment or in one of NCCL's
/// settings files. If not, a program should set [`INTERFACE_VARIABLE`] to [`LOOPBACK_INTERFACE`]
/// before it starts any thread.
#[must_use]
pub(crate) fn is_interface_chosen() -> bool {
    is_chosen(&USER_SETTINGS)
}

/// Returns the environment variables that a program should set before it starts any thread, because
/// the user has not chosen them.
#[must_use]
pub fn missing_settings() -> Vec<(&'static str, &'static str)> {
    let interface = (!is_interface_chosen()).then_some((INTERFACE_VARIABLE, LOOPBACK_INTERFACE));
    let multicast = (!is_chosen(&[MULTICAST_VARIABLE])).then_some((MULTICAST_VARIABLE, "0"));
    interface.into_iter().chain(multicast).collect()
}

fn is_chosen(settings: &[&str]) -> bool {
    is_chosen_in(settings, |name| std::env::var_os(name), SYSTEM_FILE.into())
}

fn is_chosen_in(
    settings: &[&str],
    variable: impl Fn(&str) -> Option<OsString>,
    system_file: PathBuf,
) -> bool {
    let user_file = variable("NCCL_CONF_FILE")
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
        .or_else(|| variable("HOME").map(|home| PathBuf::from(home).join(".nccl.conf")));
    let is_choice = |line: &str| {
        line.split_once('=')
            .is_some_and(|(name, _)| settings.contains(&name))
    };
    settings.iter().any(|name| variable(name).is_some())
        || user_file
            .into_iter()
            .chain([system_file])
            .filter_map(|path| std::fs::read_to_string(path).ok())
            .any(|text| text.lines().any(is_choice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_in_the_environment_or_in_a_file_is_found() {
        let home = tempfile::tempdir().unwrap();
        let system_file = home.path().join("system.conf");
        let with_variable = |set: &str| {
            let variable = |name: &str| (name == set).then(|| home.path().into());
            is_chosen_in(&USER_SETTINGS, variable, system_file.clone())
        };
        assert!(with_variable(INTERFACE_VARIABLE) && with_variable("NCCL_COMM_ID"));
        std::fs::write(&system_file, "#NCCL_SOCKET_IFNAME=eth0\nNCCL_DEBUG=WARN\n").unwrap();
        assert!(!with_variable("HOME"));
        std::fs::write(home.path().join(".nccl.conf"), "NCCL_SOCKET_IFNAME=eth0\n").unwrap();
        assert!(with_variable("HOME") && !with_variable("OTHER"));
        std::fs::write(&system_file, "NCCL_SOCKET_IFNAME=eth0").unwrap();
        assert!(with_variable("OTHER"));
    }
}
