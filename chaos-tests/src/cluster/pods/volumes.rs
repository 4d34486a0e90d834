//! Creates a pod's volumes from the objects in a real Kubernetes control plane.
//!
//! Files from Secrets and ConfigMaps are written once, when the pod starts. A real kubelet also
//! updates them later.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{
    container::{create_volume_dir, write_volume_file},
    control_plane::{ControlPlane, expect_str},
};

/// The contents of files, by name.
type Files = BTreeMap<String, Vec<u8>>;

/// Returns the items of a JSON array. A missing array has no items.
pub(super) fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Creates the volumes of the pod `spec`, and returns their directories by volume name. Persistent
/// volumes are under `disks`, and all others are under `dir`.
pub(super) fn create(
    api: &ControlPlane,
    spec: &Value,
    group: u32,
    (disks, dir): (&Path, &Path),
) -> Result<BTreeMap<String, PathBuf>> {
    let mut volumes = BTreeMap::new();
    for volume in items(&spec["volumes"]) {
        let name = expect_str(&volume["name"])?;
        let path = match volume["persistentVolumeClaim"]["claimName"].as_str() {
            Some(claim) => {
                disks.join(expect_str(&api.get(&format!("pvc/{claim}"))?["spec"]["volumeName"])?)
            }
            None => dir.join(name),
        };
        create_volume_dir(&path, group)?;
        let mode = ["secret", "configMap", "projected"]
            .iter()
            .find_map(|kind| volume[kind]["defaultMode"].as_u64());
        for source in [volume].into_iter().chain(items(&volume["projected"]["sources"])) {
            for (file, content) in source_files(api, spec, source)? {
                let mode = u32::try_from(mode.context("the volume has no file mode")?)?;
                let file = path.join(file);
                create_volume_dir(file.parent().unwrap_or(&path), group)?;
                write_volume_file(&file, &content, mode, group)?;
            }
        }
        volumes.insert(name.to_owned(), path);
    }
    Ok(volumes)
}

/// Returns the files of a volume, or of one source of a projected volume.
fn source_files(api: &ControlPlane, spec: &Value, source: &Value) -> Result<Files> {
    if let Some(path) = source["serviceAccountToken"]["path"].as_str() {
        let account = expect_str(&spec["serviceAccountName"])?;
        return Ok([(path.to_owned(), api.kubectl(&["create", "token", account], "")?)].into());
    }
    let Some(kind) = ["secret", "configMap"].into_iter().find(|kind| source[kind].is_object())
    else {
        return Ok(Files::new());
    };
    let source = &source[kind];
    let name = expect_str(source.get("secretName").unwrap_or(&source["name"]))?;
    let files = match read(api, kind, name) {
        Err(_) if source["optional"] == true => return Ok(Files::new()),
        files => files?,
    };
    if source["items"].is_null() {
        return Ok(files);
    }
    let select = |item: &Value| {
        let key = expect_str(&item["key"])?;
        let Some(content) = files.get(key) else { bail!("{kind} {name} has no key {key}") };
        Ok((expect_str(&item["path"])?.to_owned(), content.clone()))
    };
    items(&source["items"]).map(select).collect()
}

/// Returns the data of a Secret or a ConfigMap.
pub(super) fn read(api: &ControlPlane, kind: &str, name: &str) -> Result<Files> {
    let object = api.get(&format!("{kind}/{name}"))?;
    let decode = |(key, value): (&String, &Value)| {
        let text = expect_str(value)?;
        Ok((key.clone(), if kind == "secret" { STANDARD.decode(text)? } else { text.into() }))
    };
    object["data"].as_object().into_iter().flatten().map(decode).collect()
}
