// The operating system's file lock, which the CLI and the other SDKs take with `flock(2)`.
//
// Node.js has no such call. The lock belongs to the open file, so the operating system releases it
// when the file is closed or the process dies.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { constants, open } from "node:fs/promises";
import { HeliographError } from "./errors.js";
/** The BSD flag that makes `open` take the lock. Node.js passes it on, but has no name for it. */
const O_EXLOCK = 0x20;
/** The libuv flag for a file that no other handle may have open, on Windows. */
const UV_FS_O_EXLOCK = 0x1000_0000;
const LOCK_FLAGS = {
    darwin: O_EXLOCK | constants.O_NONBLOCK,
    freebsd: O_EXLOCK | constants.O_NONBLOCK,
    openbsd: O_EXLOCK | constants.O_NONBLOCK,
    win32: UV_FS_O_EXLOCK,
};
/** The exit status of `flock -n` for a lock that is taken, in util-linux and in BusyBox. */
const STATUS_TAKEN = 1;
/** Returns the open and locked file, or `undefined` if the lock is taken. */
export async function tryLockFile(path, mode) {
    const lockFlags = LOCK_FLAGS[process.platform];
    const flags = constants.O_RDWR | constants.O_CREAT | (lockFlags ?? 0);
    const file = await open(path, flags, mode).catch((error) => {
        if (!["EAGAIN", "EBUSY"].includes(error.code))
            throw error;
    });
    if (!file || lockFlags)
        return file ?? undefined;
    let isLocked = false;
    try {
        isLocked = await runFlock(file);
        return isLocked ? file : undefined;
    }
    finally {
        if (!isLocked)
            await file.close();
    }
}
/** The child process shares the open file, so the lock remains after the child has exited. */
async function runFlock({ fd }) {
    const child = spawn("flock", ["-n", "3"], { stdio: ["ignore", "ignore", "ignore", fd] });
    const [status] = await once(child, "exit").catch((error) => [error.code]);
    if (status === 0 || status === STATUS_TAKEN)
        return status === 0;
    throw new HeliographError("unsupported", `Cannot lock the group store with the program \`flock\` (${status}). Install util-linux or ` +
        "BusyBox, and use a file system that supports locks.");
}
