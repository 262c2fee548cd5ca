//! Finds binaries from Debian packages. A package that isn't installed is downloaded and unpacked locally, so nothing is
//! installed on the machine.

use super::process::run;
use crate::error::Error;
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// A file of a package, for Debian and distributions like it.
#[derive(Clone, Copy, Debug)]
pub struct Package {
    /// The name of the package.
    pub name: &'static str,
    /// The path of the file, relative to the filesystem root.
    pub binary: &'static str,
}

/// etcd.
pub const ETCD: Package = Package {
    name: "etcd-server",
    binary: "usr/bin/etcd",
};

/// HAProxy.
pub const HAPROXY: Package = Package {
    name: "haproxy",
    binary: "usr/sbin/haproxy",
};

/// nginx.
pub const NGINX: Package = Package {
    name: "nginx",
    binary: "usr/sbin/nginx",
};

/// Finds the file, and unpacks its package below `home` when it isn't installed.
pub async fn binary(home: &Path, package: Package) -> Result<PathBuf, Error> {
    let found = unpack(home, package).await;
    found.map_err(|error| error.unavailable(package.name))
}

async fn unpack(home: &Path, package: Package) -> Result<PathBuf, Error> {
    let folder = home.join(package.name);
    let installed = Path::new("/").join(package.binary);
    let unpacked = folder.join(package.binary);
    if installed.is_file() {
        return Ok(installed);
    }
    if unpacked.is_file() {
        return Ok(unpacked);
    }
    std::fs::create_dir_all(&folder).map_err(|error| Error::file("create", &folder, &error))?;
    let download = ["download", package.name];
    run(Command::new("apt-get").args(download).current_dir(&folder)).await?;
    let entries = std::fs::read_dir(&folder);
    let entries = entries.map_err(|error| Error::file("read", &folder, &error))?;
    let mut files = entries.flatten().map(|entry| entry.path());
    let file = files.find(|path| path.extension().is_some_and(|end| end == "deb"));
    let file =
        file.ok_or_else(|| Error(format!("apt-get downloaded no file for {}", package.name)))?;
    run(Command::new("dpkg-deb").arg("-x").arg(file).arg(&folder)).await?;
    if unpacked.is_file() {
        Ok(unpacked)
    } else {
        Err(Error(format!(
            "the package {} has no file {}",
            package.name, package.binary
        )))
    }
}
