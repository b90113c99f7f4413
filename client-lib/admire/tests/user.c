/* user SOURCE TARGET: copies a dataset with the interface for applications. It is also valid C++. */
#include <scord/scord-user.h>
#include <stdio.h>

int main(int count, char **words)
{
    if (count != 3)
        return 2;
    ADM_dataset_t source = ADM_dataset_create(words[1]), target = ADM_dataset_create(words[2]);
    ADM_transfer_t transfer = NULL;
    ADM_transfer_status_t status = NULL;
    struct timespec timeout = {300, 0};
    ADM_return_t result = ADM_transfer_datasets(&source, 1, &target, 1, &transfer);
    if (result == ADM_SUCCESS)
        result = ADM_transfer_wait(transfer, &status, &timeout);
    if (result != ADM_SUCCESS)
        fprintf(stderr, "%s: %s\n", ADM_strerror(ADM_TRANSFER_ERROR(status)), ADM_last_error());
    int has_succeeded = ADM_TRANSFER_SUCCEEDED(status) && !ADM_TRANSFER_FAILED(status);
    free(status);
    ADM_transfer_destroy(transfer);
    ADM_dataset_destroy(source);
    ADM_dataset_destroy(target);
    return has_succeeded ? 0 : 1;
}
