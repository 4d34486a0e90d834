import { type FileHandle } from "node:fs/promises";
/** Returns the open and locked file, or `undefined` if the lock is taken. */
export declare function tryLockFile(path: string, mode: number): Promise<FileHandle | undefined>;
