//! The network of pods: each has a namespace of its own, and an address that it loses with its end.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};

use crate::cluster::carry_out;

/// Where the pods' network meets this program, which is the world outside.
pub(super) const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 1));
const BRIDGE: &str = "pods";
/// `ip` keeps the names of network namespaces here.
const NAMES: &str = "/run/netns";

/// The network of pods, in a namespace of this program's own.
#[derive(Debug)]
pub(super) struct Network {
    /// How many pods there were: no address comes back.
    pods: u16,
    /// What resolves names in each pod, in place of the cluster's name server.
    hosts: File,
    path: PathBuf,
    names: BTreeMap<String, IpAddr>,
}

impl Network {
    /// Makes the network; `hosts` is the file for its names.
    pub(super) fn new(hosts: &Path) -> Result<Self> {
        // Of this mount namespace alone: the system's own stays as it is.
        std::fs::create_dir_all(NAMES)?;
        carry_out(Command::new("mount").args(["-t", "tmpfs", "none", NAMES]))?;
        ip(&["link", "add", BRIDGE, "type", "bridge"])?;
        ip(&["address", "add", &format!("{GATEWAY}/16"), "dev", BRIDGE])?;
        ip(&["link", "set", BRIDGE, "up"])?;
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(hosts);
        let file = file.with_context(|| hosts.display().to_string())?;
        Ok(Self { pods: 0, hosts: file, path: hosts.to_owned(), names: BTreeMap::new() })
    }

    /// The file with the names, as each pod has it in `/etc/hosts`.
    pub(super) fn hosts(&self) -> &Path {
        &self.path
    }

    /// An id for the next pod, in the shape of those that Kubernetes gives.
    pub(super) fn next_uid(&self) -> String {
        format!("00000000-0000-4000-8000-{:012x}", self.pods)
    }

    /// Makes a namespace for a pod that has this name; answers what it is called and the pod's address.
    pub(super) fn attach(&mut self, name: &str) -> Result<(String, IpAddr)> {
        self.pods += 1;
        let [high, low] = self.pods.to_be_bytes();
        let address = IpAddr::V4(Ipv4Addr::new(10, 77, high + 1, low));
        let (space, link) = (format!("pod{}", self.pods), format!("link{}", self.pods));
        ip(&["netns", "add", &space])?;
        ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &space])?;
        ip(&["link", "set", &link, "master", BRIDGE, "up"])?;
        ip(&["-n", &space, "address", "add", &format!("{address}/16"), "dev", "eth0"])?;
        for device in ["lo", "eth0"] {
            ip(&["-n", &space, "link", "set", device, "up"])?;
        }
        self.names.insert(name.to_owned(), address);
        self.write_names()?;
        Ok((space, address))
    }

    /// The end of a pod: nobody has its name and its address any more.
    pub(super) fn detach(&mut self, space: &str, name: &str) -> Result<()> {
        self.names.remove(name);
        self.write_names()?;
        ip(&["netns", "delete", space])
    }

    /// In its place: pods have the file itself. First longer, then cut: who reads meanwhile finds all names.
    fn write_names(&self) -> Result<()> {
        let mut text = String::from("127.0.0.1 localhost\n");
        for (name, address) in &self.names {
            text += &format!("{address} {name}\n");
        }
        self.hosts.write_all_at(text.as_bytes(), 0)?;
        Ok(self.hosts.set_len(text.len() as u64)?)
    }
}

fn ip(arguments: &[&str]) -> Result<()> {
    carry_out(Command::new("ip").args(arguments))
}
