// Calls an Extism plugin with 1 KiB, and prints the CPU time per call in microseconds.
//
//   extism-host reused|new CALLS PLUGIN
//   extism-host idle CALLS PLUGIN   instead prints a line, and waits until its input closes
//   extism-host version
//
// Extism's calls are synchronous, so they run one at a time. The plugin gets no WASI and no limits.

#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

// The Python wheel has no header file.
typedef struct Compiled Compiled;
typedef struct Plugin Plugin;
const char *extism_version(void);
Compiled *extism_compiled_plugin_new(const uint8_t *wasm, uint64_t size, const void **functions,
                                     uint64_t function_count, bool with_wasi, char **error);
Plugin *extism_plugin_new_from_compiled(const Compiled *compiled, char **error);
int32_t extism_plugin_call(Plugin *plugin, const char *name, const uint8_t *input, uint64_t size);
const char *extism_plugin_error(Plugin *plugin);
const uint8_t *extism_plugin_output_data(Plugin *plugin);
uint64_t extism_plugin_output_length(Plugin *plugin);
void extism_plugin_free(Plugin *plugin);

static uint8_t kibibyte[1024];

static void fail(const char *message) {
    fprintf(stderr, "%s\n", message);
    exit(1);
}

static double cpu_micros(void) {
    struct timespec time;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &time);
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

static Compiled *compile(const char *path) {
    static uint8_t wasm[1 << 20];
    FILE *file = fopen(path, "rb");
    if (!file) fail("cannot open the plugin");
    size_t size = fread(wasm, 1, sizeof wasm, file);
    if (!feof(file)) fail("cannot read the whole plugin");
    fclose(file);

    char *error = NULL;
    Compiled *compiled = extism_compiled_plugin_new(wasm, size, NULL, 0, false, &error);
    if (!compiled) fail(error);
    return compiled;
}

static Plugin *echo_in_new_instance(const Compiled *compiled, int calls) {
    char *error = NULL;
    Plugin *plugin = extism_plugin_new_from_compiled(compiled, &error);
    if (!plugin) fail(error);
    for (int call = 0; call < calls; call++) {
        if (extism_plugin_call(plugin, "echo", kibibyte, sizeof kibibyte) != 0)
            fail(extism_plugin_error(plugin));
        if (extism_plugin_output_length(plugin) != sizeof kibibyte ||
            memcmp(extism_plugin_output_data(plugin), kibibyte, sizeof kibibyte) != 0)
            fail("the output differs from the input");
    }
    return plugin;
}

int main(int count, char **arguments) {
    if (count == 2 && strcmp(arguments[1], "version") == 0) {
        puts(extism_version());
        return 0;
    }
    if (count != 4) fail("usage: extism-host reused|new|idle CALLS PLUGIN");
    int calls = atoi(arguments[2]);
    Compiled *compiled = compile(arguments[3]);
    memset(kibibyte, 7, sizeof kibibyte);
    if (strcmp(arguments[1], "idle") == 0) {
        echo_in_new_instance(compiled, calls);
        puts("answered");
        fflush(stdout);
        getchar();
        return 0;
    }
    // The first call pays for one-time setup.
    extism_plugin_free(echo_in_new_instance(compiled, 1));

    double start = cpu_micros();
    if (strcmp(arguments[1], "reused") == 0) {
        extism_plugin_free(echo_in_new_instance(compiled, calls));
    } else {
        for (int call = 0; call < calls; call++)
            extism_plugin_free(echo_in_new_instance(compiled, 1));
    }
    printf("%f\n", (cpu_micros() - start) / calls);
    return 0;
}
