import { HeliographError } from "./errors.js";
/** Returns `certificate_invalid` if `cause`, an error of `fetch`, is about the certificate. */
export declare function certificateError(url: string, cause: unknown): HeliographError | undefined;
export declare const isCertificateError: (error: unknown) => boolean;
/** Tests the certificate of `url` with a request, because a WebSocket hides why it failed. */
export declare function checkCertificate(url: string, signal: AbortSignal): Promise<HeliographError | undefined>;
