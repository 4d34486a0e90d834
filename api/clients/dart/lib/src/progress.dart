/// Reports that [done] of the [total] bytes of a transfer are complete.
typedef ProgressCallback = void Function(int done, int total);
