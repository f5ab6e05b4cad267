"use strict";

const { version } = require("./package.json");

const PLATFORMS = ["linux-arm64", "linux-x64"];

/** Returns the path of the zmesh binary for this machine, or throws an error that says why there is none. */
exports.binaryPath = function binaryPath() {
  const platform = `${process.platform}-${process.arch}`;
  if (!PLATFORMS.includes(platform)) {
    throw new Error(`zmesh has no binary for ${platform}, only for ${PLATFORMS.join(" and ")}. Build it with Cargo.`);
  }
  const name = `zmesh-${platform}`;
  let installed;
  try {
    installed = require(`${name}/package.json`).version;
  } catch (error) {
    if (error.code !== "MODULE_NOT_FOUND") throw error;
    throw new Error(
      `the package ${name} is not installed. Install ${name}-${version}.tgz, and do not omit optional dependencies. ` +
        "It needs glibc, so npm skips it on Alpine.",
    );
  }
  if (installed !== version) {
    throw new Error(`zmesh ${version} needs the same version of ${name}, but found ${installed}.`);
  }
  return require.resolve(`${name}/zmesh`);
};
