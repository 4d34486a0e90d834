// Recognizes TLS certificate errors, which a retry cannot fix.

import { HeliographError } from "./errors.js";

/** The codes of Node.js for a certificate that fails verification. A browser reports no code. */
const CERTIFICATE_CODE =
  /(^|_)(CERT|CRL)(_|$)|^UNABLE_TO_|^(INVALID_CA|INVALID_PURPOSE|PATH_LENGTH_EXCEEDED|HOSTNAME_MISMATCH)$/;

/** Returns `certificate_invalid` if `cause`, an error of `fetch`, is about the certificate. */
export function certificateError(url: string, cause: unknown): HeliographError | undefined {
  const code = (cause as { cause?: { code?: unknown } } | undefined)?.cause?.code;
  if (typeof code !== "string" || !CERTIFICATE_CODE.test(code)) return undefined;
  const message =
    `Cannot verify the certificate of ${new URL(url).origin} (${code}). Check the URL. To trust ` +
    "a private certificate authority, set NODE_EXTRA_CA_CERTS.";
  return new HeliographError("certificate_invalid", message, { cause });
}

export const isCertificateError = (error: unknown): boolean =>
  error instanceof HeliographError && error.code === "certificate_invalid";

/** Tests the certificate of `url` with a request, because a WebSocket hides why it failed. */
export async function checkCertificate(
  url: string,
  signal: AbortSignal,
): Promise<HeliographError | undefined> {
  if (!url.startsWith("https:") || !("process" in globalThis)) return undefined;
  try {
    const response = await fetch(`${url}/api/v1/gateway/status`, { redirect: "manual", signal });
    await response.body?.cancel();
    return undefined;
  } catch (cause) {
    return certificateError(url, cause);
  }
}
