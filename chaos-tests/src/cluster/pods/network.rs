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

use crate::cluster::run_checked;

/// Where the pods' network meets this program, which is the world outside.
pub(super) const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 1));
const BRIDGE: &str = "pods";
/// `ip` keeps the names of network namespaces here.
const NETNS_DIR: &str = "/run/netns";

/// The network of pods, in a namespace of this program's own.
#[derive(Debug)]
pub(super) struct PodNetwork {
    /// How many pods there were: no address comes back.
    pod_count: u16,
    /// What resolves names in each pod, in place of the cluster's name server.
    hosts_file: File,
    hosts_path: PathBuf,
    host_entries: BTreeMap<String, IpAddr>,
}

impl PodNetwork {
    /// Makes the network; `hosts` is the file for its names.
    pub(super) fn new(hosts_path: &Path) -> Result<Self> {
        // Of this mount namespace alone: the system's own stays as it is.
        std::fs::create_dir_all(NETNS_DIR)?;
        run_checked(Command::new("mount").args(["-t", "tmpfs", "none", NETNS_DIR]))?;
        ip(&["link", "add", BRIDGE, "type", "bridge"])?;
        ip(&["address", "add", &format!("{GATEWAY}/16"), "dev", BRIDGE])?;
        ip(&["link", "set", BRIDGE, "up"])?;
        let file = OpenOptions::new().create(true).truncate(true).write(true).open(hosts_path);
        let file = file.with_context(|| hosts_path.display().to_string())?;
        Ok(Self {
            pod_count: 0,
            hosts_file: file,
            hosts_path: hosts_path.to_owned(),
            host_entries: BTreeMap::new(),
        })
    }

    /// The file with the names, as each pod has it in `/etc/hosts`.
    pub(super) fn hosts_file(&self) -> &Path {
        &self.hosts_path
    }

    /// An id for the next pod, in the shape of those that Kubernetes gives.
    pub(super) fn next_uid(&self) -> String {
        format!("00000000-0000-4000-8000-{:012x}", self.pod_count)
    }

    /// Makes a namespace for a pod that has this name; answers what it is called and the pod's address.
    pub(super) fn attach(&mut self, name: &str) -> Result<(String, IpAddr)> {
        self.pod_count += 1;
        let [high, low] = self.pod_count.to_be_bytes();
        let address = IpAddr::V4(Ipv4Addr::new(10, 77, high + 1, low));
        let (netns, link) = (format!("pod{}", self.pod_count), format!("link{}", self.pod_count));
        ip(&["netns", "add", &netns])?;
        ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &netns])?;
        ip(&["link", "set", &link, "master", BRIDGE, "up"])?;
        ip(&["-n", &netns, "address", "add", &format!("{address}/16"), "dev", "eth0"])?;
        for device in ["lo", "eth0"] {
            ip(&["-n", &netns, "link", "set", device, "up"])?;
        }
        self.host_entries.insert(name.to_owned(), address);
        self.write_hosts_file()?;
        Ok((netns, address))
    }

    /// The end of a pod: nobody has its name and its address any more.
    pub(super) fn detach(&mut self, netns: &str, name: &str) -> Result<()> {
        self.host_entries.remove(name);
        self.write_hosts_file()?;
        ip(&["netns", "delete", netns])
    }

    /// In its place: pods have the file itself. First longer, then cut: who reads meanwhile finds all names.
    fn write_hosts_file(&self) -> Result<()> {
        let mut text = String::from("127.0.0.1 localhost\n");
        for (name, address) in &self.host_entries {
            text += &format!("{address} {name}\n");
        }
        self.hosts_file.write_all_at(text.as_bytes(), 0)?;
        Ok(self.hosts_file.set_len(text.len() as u64)?)
    }
}

fn ip(args: &[&str]) -> Result<()> {
    run_checked(Command::new("ip").args(args))
}
